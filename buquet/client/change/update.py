"""Changes many tasks, with one write per batch, and several batches in parallel."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from functools import partial

from attrs import define, evolve, field, frozen

from buquet.client.change.dependencies import secure_dependencies
from buquet.client.query.selection import Selection
from buquet.concurrency.fan_out import act_on_each
from buquet.core import keys, transitions
from buquet.core.model import Batch, Task
from buquet.core.texts import count
from buquet.core.transitions import Facts, Transition
from buquet.errors import (
    BuquetError,
    CannotCancel,
    CannotReplay,
    CannotResubmit,
    Contention,
    InvalidTransition,
    StoreError,
    TaskError,
    TaskNotFound,
)
from buquet.ledger.ledger import Ledger
from buquet.ledger.reader import OF_ONE_BATCH
from buquet.store.patience import one_operation

Results = dict[str, Task | BuquetError]
"""The changed task by id, or why it was not changed."""


@frozen(kw_only=True)
class ChangeReport:
    """The result of an operation on many tasks."""

    changed: tuple[Task, ...] = ()
    """The changed tasks, or the new ones of `resubmit_many`, in the order in which their ids were
    given."""
    errors: Mapping[str, BuquetError] = field(factory=dict)
    """Why each remaining task was not changed, by id."""


@define
class BulkChange:
    """Applies a transition to many tasks."""

    ledger: Ledger
    transition: Transition
    by: str | None = None
    wake: bool = False
    """Whether pollers must read the batches at once."""
    is_dry: bool = False
    """Whether this is a dry run, which changes nothing."""
    task_type: str | None = None
    """The type or name that selects the tasks if no ids are given."""
    revived: Container[str] = ()
    """For a dry run, the tasks that would have been replayed by now."""
    results: Results = field(factory=dict, init=False)

    def apply(self, task_ids: Sequence[str]) -> None:
        """Apply the transition to tasks. After a `StoreError`, `results` has the part done."""
        batches: dict[str, list[str]] = {}
        for task_id in task_ids:
            if keys.is_task_id(task_id):
                batches.setdefault(keys.batch_id_of_task(task_id), []).append(task_id)
            else:
                self.results[task_id] = TaskNotFound(task_id)
        self.apply_to_batches(batches)

    def apply_to_batches(self, batches: Mapping[str, Sequence[str]]) -> None:
        """Call `apply_to_batch` for several batches in parallel, and collect the results."""
        done: list[str] = []

        def act(batch_id: str) -> None:
            self.results.update(self.apply_to_batch(batch_id, batches[batch_id]))
            done.append(batch_id)

        try:
            for _ in act_on_each(act, list(batches), name="change"):
                pass
        except BaseException as error:
            tasks = sum(isinstance(each, Task) for each in self.results.values())
            error.add_note(
                f"Processed so far: {count(tasks, 'task')}, in {len(done):,} of "
                f"{count(len(batches), 'batch', 'batches')}."
            )
            raise

    def apply_to_batch(self, batch_id: str, task_ids: Sequence[str] = ()) -> Results:
        """Apply the transition to these tasks of one batch; with none, to its unfinished tasks."""
        results: Results = {}

        def edit(batch: Batch, facts: Facts) -> Batch:
            results.clear()
            mine = evolve(facts, by=self.by or facts.by)
            of_type = (
                task.id
                for task in batch.unfinished
                if self.task_type in (task.task_type, task.name)
            )
            chosen = set(task_ids or of_type)
            secured: set[object] = set()

            def change(task: Task) -> Task:
                if task.id not in chosen:
                    return task
                try:
                    changed = self.transition(task, mine)
                    _require_key_free(task, changed, batch, results)
                    self._prepare_replay(task, changed, secured)
                    results[task.id] = changed
                except InvalidTransition as error:
                    results[task.id] = error
                    return task
                return changed

            return transitions.change_tasks(batch, mine, change, wake=self.wake)

        try:
            if not self.is_dry:
                self.ledger.change(batch_id, edit)
            elif loaded := self.ledger.load(batch_id):
                facts = self.ledger.facts()
                edit(self.ledger.settle(loaded.batch, facts), facts)
        except TaskNotFound:  # though it may have been there at the first try
            results.clear()
        except (Contention, *OF_ONE_BATCH) as error:
            return dict.fromkeys(task_ids or (batch_id,), error)
        return {task_id: TaskNotFound(task_id) for task_id in task_ids} | results

    def _prepare_replay(self, task: Task, new: Task, secured: set[object]) -> None:
        """Prepare a replay. The tasks of a batch usually share their dependencies."""
        is_replay = new.is_waiting and task.status.is_final
        if is_replay and (terms := (task.needs, task.on_dependency_failure)) not in secured:
            secure_dependencies(self.ledger, task, is_dry=self.is_dry, revived=self.revived)
            secured.add(terms)


@one_operation
def change_one(
    ledger: Ledger, task_id: str, transition: Transition, *, by: str | None, wake: bool = False
) -> Task:
    """Change one task.

    Raises:
        TaskNotFound: if there is none with this id.
        InvalidTransition: if its status does not allow the transition.
        Contention: if others were faster each time.
    """
    known_id = keys.check_task_id(task_id)
    change = BulkChange(ledger, transition, by, wake)
    result = change.apply_to_batch(keys.batch_id_of_task(known_id), [known_id])[known_id]
    if isinstance(result, BuquetError):
        raise result
    return result


def change_many(change: BulkChange, task_ids: Iterable[str]) -> ChangeReport:
    """Make the same change to many tasks."""
    ids = normalized(task_ids)
    return report_of(ids, results_of(change, ids))


def normalized(task_ids: Iterable[str]) -> list[str]:
    """Return one id or many, deduplicated and in their stored form."""
    return list(
        dict.fromkeys(
            each.strip().lower() if isinstance(each, str) else keys.check_task_id(each)
            for each in keys.each_id(task_ids)
        )
    )


def _require_key_free(old: Task, new: Task, batch: Batch, results: Results) -> None:
    """Refuse to revive a second task with the same key."""
    if not (keys.is_named(batch.id) and old.status.is_final and not new.status.is_final):
        return
    changed = (task for task in results.values() if isinstance(task, Task))
    if any(not task.status.is_final for task in (*batch.tasks, *changed)):
        raise CannotReplay(old.id, old.status, "Another task with its key is unfinished.")


def results_of(change: BulkChange, ids: Sequence[str]) -> Results:
    """Make a change. If the store fails, record its error for all remaining tasks."""
    try:
        change.apply(ids)
    except StoreError as error:
        return dict.fromkeys(ids, error) | change.results
    return change.results


def report_of(ids: Sequence[str], results: Results) -> ChangeReport:
    """Return the results for these ids, in their order."""
    found = [(task_id, results[task_id]) for task_id in ids]
    return ChangeReport(
        changed=tuple(each for _, each in found if isinstance(each, Task)),
        errors={task_id: each for task_id, each in found if isinstance(each, BuquetError)},
    )


def require_ended(task: Task, _: Facts | None = None) -> Task:
    """Return a task that may be resubmitted, or raise `CannotResubmit`."""
    if not task.status.is_final:
        raise CannotResubmit(task.id, task.status, "It will still run.")
    return task


@frozen(kw_only=True)
class CancelReport:
    """The outcome of `cancel_many`, as task ids."""

    cancelled: tuple[str, ...] = ()
    """Cancelled, now or before."""
    requested: tuple[str, ...] = ()
    """Running: their handlers were asked to stop."""
    ended: tuple[str, ...] = ()
    """Already ended in another way, and left alone."""
    not_found: tuple[str, ...] = ()
    """Ids that no task has."""
    errors: Mapping[str, str] = field(factory=dict)
    """Why batches could not be read or changed, by batch id."""

    @classmethod
    def of(cls, results: Results) -> CancelReport:
        """Sort the outcomes by kind."""
        tasks = [each for each in results.values() if isinstance(each, Task)]
        errors = [
            (task_id, each) for task_id, each in results.items() if not isinstance(each, Task)
        ]
        return cls(
            cancelled=tuple(task.id for task in tasks if task.status.is_final),
            requested=tuple(task.id for task in tasks if not task.status.is_final),
            ended=tuple(task_id for task_id, each in errors if isinstance(each, CannotCancel)),
            not_found=tuple(task_id for task_id, each in errors if isinstance(each, TaskNotFound)),
            errors={
                keys.batch_id_of_task(task_id): str(each)
                for task_id, each in errors
                if not isinstance(each, TaskError)
            },
        )


def cancel_many(
    ledger: Ledger, task_ids: Iterable[str], *, by: str | None, reason: str, is_dry: bool = False
) -> CancelReport:
    """Cancel tasks by their ids."""
    ids = normalized(task_ids)
    transition = partial(transitions.cancel, reason=reason)
    change = BulkChange(ledger, transition, by, is_dry=is_dry)
    change.apply(ids)
    return CancelReport.of({task_id: change.results[task_id] for task_id in ids})


def cancel_by_type(
    ledger: Ledger, task_type: str, *, by: str | None, reason: str, is_dry: bool
) -> CancelReport:
    """Cancel all unfinished tasks of a type or name, found by the keys of the index alone."""
    known_type = keys.check_task_type(task_type)
    wanted = Selection.of({"task_type": known_type})
    found = (each.entry for each in ledger.entries() if wanted.may_have(each.entry))
    transition = partial(transitions.cancel, reason=reason)
    change = BulkChange(ledger, transition, by, is_dry=is_dry, task_type=known_type)
    change.apply_to_batches({entry.batch_id: () for entry in found})
    return CancelReport.of(dict(sorted(change.results.items())))
