"""The rules of order keys, judged from the tasks' inputs and from the order of the writes."""

from collections import defaultdict
from collections.abc import Collection, Sequence
from datetime import datetime

from attrs import define, field

from buquet import Task, TaskStatus
from tests.simulation.dependency_rules import DependencyRules
from tests.simulation.engine import START
from tests.simulation.witness import UNSURE, Violation, revisions


@define(eq=False)
class OrderRules(DependencyRules):
    """Keeps its own list of each key's tasks, in the order in which they were stored.

    A submit returns only after its task is stored. So this list also has a task before all those
    whose submits began later. For the inherited rules `wake` and `recheck`, a task depends on the
    earlier tasks of its key.
    """

    _ids_by_key: dict[str, list[str]] = field(factory=lambda: defaultdict(list))
    _id_by_token: dict[str, str] = field(factory=dict)
    _id_by_idempotency_key: dict[str, str] = field(factory=dict)
    _claimed: set[str] = field(factory=set)

    def see_task(self, old: Task | None, new: Task) -> None:
        if "order" not in new.input:
            return
        if old is None:
            self._see_stored(new)
        super().see_task(old, new)
        was_waiting = old is not None and old.is_waiting
        for revision in revisions(old, new):
            if revision.event == "claimed":
                self._check_turn(new)
            elif revision.event == "unblocked":
                was_waiting = False
                self._waiting.pop(new.id, None)
            elif revision.event == "expired" and was_waiting and "reason" not in revision.details:
                self._check_blocker(new)

    def see_deleted(self, gone: Collection[Task]) -> None:
        """No ordered task needs another once that has finished."""

    def _needs(self, task: Task) -> Sequence[str]:
        ids = self._ids_by_key[task.input["order"]]
        return ids[: ids.index(task.id)]

    def _is_undisturbed(self) -> bool:
        has_kill = any(each.is_dead for each in self._server.processes.values())
        return self._server.calm_since == START and not has_kill

    def _see_stored(self, task: Task) -> None:
        ids, server = self._ids_by_key[task.input["order"]], self._server
        if task.id in ids:
            raise Violation(f"position: {task.id} has the id of an earlier task")
        earlier = [each for each in ids if each not in server.deleted]
        if earlier and position(earlier[-1]) > position(task.id):
            raise Violation(f"position: {task.id} was stored in front of {earlier[-1]}")
        if "copy_of" not in task.headers:
            self._check_submit(task)
        server.counts["keys that were pruned and used again"] += bool(ids and not earlier)
        ids.append(task.id)
        server.counts["ordered tasks"] += 1
        if task.is_waiting:
            self._waiting[task.id] = server.now()

    def _check_submit(self, task: Task) -> None:
        input = task.input
        if input["after"] and input["after"] not in self._id_by_token:
            raise Violation(f"position: {task.id} was stored before an earlier task of its call")
        if (first := self._id_by_token.setdefault(input["token"], task.id)) != task.id:
            raise Violation(f"once: one submit has stored both {first} and {task.id}")
        if "once" in input:
            self._server.counts["idempotency keys"] += 1
            first = self._id_by_idempotency_key.setdefault(input["once"], task.id)
            if first != task.id:
                raise Violation(f"once: {first} and {task.id} have the same idempotency key")

    def _check_turn(self, task: Task) -> None:
        ids, earlier = self._ids_by_key[task.input["order"]], self._needs(task)
        if unfinished := [each for each in earlier if self._ended_at(each) is None]:
            raise Violation(f"turn: {task.id} was claimed before {unfinished[0]} had finished")
        if later := self._claimed.intersection(ids[len(earlier) + 1 :]):
            raise Violation(f"turn: {task.id} was claimed after {min(later)}")
        self._claimed.add(task.id)
        if earlier and (status := self._server.task(earlier[-1]).status) != TaskStatus.COMPLETED:
            self._server.counts[f"turns after {status} tasks"] += 1

    def _check_blocker(self, task: Task) -> None:
        """See that a task that expires while it waits names the task that has held it up."""
        self._server.counts["expiries behind a blocker"] += 1
        named, earlier = task.expiry_reason.removeprefix("waiting behind "), self._needs(task)
        if named not in earlier:
            raise Violation(f"blocker: {task.id} has expired as {task.expiry_reason!r}")
        # Until a wake-up arrives, the task that was the last to hold it up may have finished.
        unfinished = [self._server.task(each) for each in earlier if not self._ended_at(each)]
        is_held_up = any(not each.is_waiting for each in unfinished)
        ended_at = self._ended_at(named)
        if is_held_up and ended_at and ended_at < task.expires_at - UNSURE:
            raise Violation(f"blocker: {task.id} names {named}, which had long finished")

    def _ended_at(self, task_id: str) -> datetime | None:
        at, outcome = self._outcomes[task_id][-1]
        return at if outcome else None


def position(task_id: str) -> tuple[int, int]:
    """Read an id as docs/internals/protocol.md describes it: batch numbers count down."""
    return -int(task_id[-12:-4], 16), int(task_id[-4:], 16)
