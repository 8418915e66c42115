"""Cancels tasks, and follows a Celery app's call to the task that has taken over from it."""

from collections.abc import Sequence
from functools import partial

from attrs import define, evolve, field

from buquet.client.change.update import BulkChange, TaskOrErrorById
from buquet.core import transitions
from buquet.core.calls import is_celery_call
from buquet.core.model import Batch, Task, TaskStatus
from buquet.core.transitions import Facts, Transition
from buquet.errors import CannotCancel
from buquet.ledger.ledger import Ledger
lazy from buquet.client.celery import calls, canvas, ids, states
lazy from buquet.client.celery.lookup import Call, Group


@define
class Cancel(BulkChange):
    """Cancels tasks. The result for a call that has passed its id on is the task that has it."""

    _continued: dict[str, Task] = field(factory=dict, init=False)

    def _make_batch_transition(self, _batch: Batch, /) -> Transition:
        return self._cancel

    def _cancel(self, task: Task, facts: Facts) -> Task:
        if task.status.is_final and is_celery_call(task.headers) and states.is_continued(task):
            self._continued[task.id] = task
        return self.transition(task, facts)

    def _apply_to_batch(
        self, batch_id: str, task_ids: Sequence[str], task_type: str | None = None
    ) -> TaskOrErrorById:
        results = super()._apply_to_batch(batch_id, task_ids, task_type)
        for task_id, result in results.items():
            task = self._continued.get(task_id) if isinstance(result, CannotCancel) else None
            if task is None:
                continue
            if latest := ids.continuation(self.ledger, task):
                results[task_id] = self._apply_to_batch(latest.batch_id, [latest.id])[latest.id]
        return results


def revoke_rest(ledger: Ledger, task: Task) -> None:
    """End what follows a call that was cancelled, has expired, or was asked to stop in vain."""
    if task.outcome is not TaskStatus.COMPLETED:
        ids.revoke_later_steps(ledger, task)
        return
    is_stopped = states.is_stopped_by_operator(task)
    reason = "an earlier step was cancelled" if is_stopped else states.REVOKE_REASON
    transition = partial(transitions.cancel, reason=reason)
    cancel = Cancel(ledger, transition, task.cancelled_by, ends_tasks=True).apply
    is_continued = states.is_continued(task)
    if is_continued and isinstance(cancel([task.id])[task.id], Task):
        return
    if calls.is_join(task) or (is_stopped and not is_continued):
        # The next step may have been sent just before the request.
        found = (ids.read(ledger, step.id) for step in canvas.awaited_steps(task))
        cancel([record.task.id for record in found if record.task])
        ids.revoke_later_steps(ledger, task)
    elif is_continued:  # a chain has replaced it, and the last step will have its id
        names = {calls.id_of(task) or task.id: task.name}
        if sent := ids.revoke_unsent(ledger, names, task):
            cancel([each.id for each in sent.values()])
        else:
            ids.revoke_later_steps(ledger, task)


def revoke_unsent_steps(
    ledger: Ledger, named: Call | Group, *, is_dry: bool
) -> tuple[list[str], list[str | Call | Group]]:
    """Revoke the steps that Celery has yet to send. Return their ids, and what is left to end.

    Ending the task that such a step waits for would also end the steps before it.
    """
    by_sender: dict[str, tuple[Task, dict[str, str]]] = {}
    others = []
    for call in named.calls:
        if call.sender and not (call.sender.status.is_final or call.own_task):
            _, names = by_sender.setdefault(call.sender.id, (call.sender, {}))
            names[call.id] = call.step.name if call.step else calls.CHORD_JOIN
        else:
            others.append(call)
    revoked: list[str] = []
    left: list[str | Call | Group] = []
    for sender, names in by_sender.values():
        sent = {} if is_dry else ids.revoke_unsent(ledger, names, sender)
        revoked += (celery_id for celery_id in names if celery_id not in sent)
        left += (task.id for task in sent.values())
    if not by_sender or any(call.status and not call.status.is_final for call in others):
        left.append(evolve(named, calls=others) if isinstance(named, Group) else named)
    return revoked, left
