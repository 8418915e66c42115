"""Commands on whole sequences, and the rules `bulk`, `resubmit`, `reads` and `takeover`."""

from contextlib import suppress
from datetime import timedelta

from attrs import define, field

from buquet import Queue, StoreError, Sweeper, Task, TaskStatus
from tests.simulation.order_rules import position
from tests.simulation.plan import Act
from tests.simulation.witness import UNSURE, Rules, Violation, Witness, report, revisions

ENDINGS = ("cancel all", "cancel type", "expire all")
ACTS = (*ENDINGS, "resubmit cancelled", "resubmit expired", "sweep blocked")
"""A process performs only one of these, so that a late write can't be taken for the next one's."""

BATCHES_READ_PER_BLOCKED_KEY = 2
"""The batch whose turn it is, and the next one."""

DEAD_SWEEPER = "dead-sweeper"
LEASE = 60.0
"""That worker's lease in seconds, which is also its sweep interval."""


def perform(act: Act, queue: Queue, server: Witness, name: str) -> None:
    """Run a command, and tell the rules which tasks it must deal with."""
    rules = next(each for each in server.rules if isinstance(each, OperatorRules))
    verb, _, status = act.what.partition(" ")
    wanted = status if verb == "resubmit" else TaskStatus.PENDING
    tasks = sorted(
        (it for it in server.tasks() if it.status == wanted), key=lambda it: position(it.id)
    )
    limit = act.which or None
    if act.what in ENDINGS:
        rules.to_end[name] = tasks
    with suppress(StoreError):
        if verb == "resubmit":
            rules.to_copy[name] = tasks
            queue.resubmit_many(status=status, limit=limit, batch_size=2, headers={"copy_of": name})
        elif act.what == "cancel all":
            queue.cancel_many(status="pending", limit=limit)
        elif act.what == "cancel type":
            queue.cancel_by_type("job")
        elif act.what == "expire all":
            queue.change_many("expire", [task.id for task in tasks])
        else:
            server.counts["sweeps of blocked keys"] += 1
            visited = Sweeper(queue, threads=1).sweep_once().visited
            if visited > BATCHES_READ_PER_BLOCKED_KEY:
                report(f"reads: a sweep has visited {visited} batches of one blocked key")


@define(eq=False)
class OperatorRules(Rules):
    """Knows the tasks that each command's filters matched when it began, in their order."""

    _server: Witness
    to_end: dict[str, list[Task]] = field(factory=dict)
    to_copy: dict[str, list[Task]] = field(factory=dict)

    def see_task(self, old: Task | None, new: Task) -> None:
        for revision in revisions(old, new):
            if revision.status.is_final and revision.by in self.to_end:
                self._check_end(new, self.to_end[revision.by])
            elif revision.event == "created" and revision.by in self.to_copy:
                self._check_copy(new, self.to_copy[revision.by])
            elif revision.event == "unblocked" and DEAD_SWEEPER in self._server.processes:
                self._check_takeover(new)

    def _check_end(self, ended: Task, selected: list[Task]) -> None:
        self._server.counts["bulk ends"] += 1
        for task in (self._server.task(each.id) for each in selected):
            is_later = task.order_key == ended.order_key and position(task.id) > position(ended.id)
            if is_later and not task.status.is_final:
                raise Violation(f"bulk: {ended.id} was ended before the later task {task.id}")

    def _check_copy(self, copy: Task, uncopied: list[Task]) -> None:
        self._server.counts["bulk copies"] += 1
        same_key = [task for task in uncopied if task.order_key == copy.order_key]
        original = next((task for task in same_key if task.input == copy.input), None)
        if original is None:  # it was ended after the command began
            return
        uncopied.remove(original)
        for task in same_key[: same_key.index(original)]:
            if self._server.task(task.id).status is not TaskStatus.ARCHIVED:
                raise Violation(f"resubmit: {original.id} was copied before {task.id}")

    def _check_takeover(self, task: Task) -> None:
        """That worker has died as it stored the result of the key's other task."""
        [first] = [each for each in self._server.tasks() if each.id != task.id]
        wait = self._server.now() - first.updated_at
        self._server.counts["turns after a sweeper's death"] += wait.total_seconds() > LEASE / 2
        if wait > timedelta(seconds=2 * LEASE) + UNSURE:
            raise Violation(f"takeover: {task.id} has waited {wait} after a kill")
