"""A store like PostgreSQL behind the simulated network, and the rules `group` and `bound`."""

from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any

from buquet import Task, TaskStatus
from buquet.core.keys import batch_key
from buquet.errors import StoreError, StoreRefused, StoreUnclear
from buquet.store import Change, Conflict, groups
from buquet.store.journal import JOURNAL
from tests.simulation.network import SimStore
from tests.simulation.notifications import Channel, garble
from tests.simulation.transactions import Transactions
from tests.simulation.witness import Violation, report


class GroupRefused(StoreRefused):
    """The server has refused a group, although it would accept each change alone."""


class DatabaseStore(Transactions, SimStore):
    """A request with several changes counts as `put group` among a plan's fates."""

    def connect(self, channel: Channel) -> None:
        self._add_abilities(self.server, channel, self.process)
        self._etags: dict[Change, set[str]] = {}
        """The etags of the changes that have taken effect."""
        self._raced_claims: set[tuple[str, str | None]] = set()
        """The task ids and lease ids of the claims whose batches have lost a race."""

    def deliveries(self, keys: list[str]) -> list[tuple[float, list[str]]]:
        """Return what this process receives of a notification, as in `Channel.deliveries`."""
        self._alike["notification"] += 1
        fate = self.fates.get(("notification", self._alike["notification"]))
        if fate is None:
            return [(0, keys)]
        self.server.counts[f"{fate.kind} notifications"] += 1
        return {
            "lost": [],
            "slow": [(fate.seconds, keys)],
            "doubled": [(0, keys), (fate.seconds, keys)],
            "damaged": [(0, garble(keys))],
        }[fate.kind]

    def commit_many(self, changes: Sequence[Change]) -> list[str | Conflict | StoreError]:
        answers = super().commit_many(changes)
        for change, answer in zip(changes, answers, strict=True):
            self._check_answer(change, answer)
        return answers

    def _check_answer(self, change: Change, answer: str | Conflict | StoreError) -> None:
        etags = self._etags.pop(change, set())
        if isinstance(answer, GroupRefused):
            report(f"group: {change.key} was refused only because of its group")
        if isinstance(answer, str) and answer not in etags:
            report(f"group: {change.key} was not written, and is reported as written")
        if etags and not isinstance(answer, str | StoreUnclear):
            report(f"group: {change.key} was written, and is reported as {answer!r}")

    def _send_read(self, keys: Sequence[str], execute: Callable[[], Any]) -> Any:
        self.gets += 1
        return self._call("get", ", ".join(keys), execute)

    def _send_group(self, changes: Sequence[Change], execute: Callable[[], Any]) -> Any:
        changes = [change for change in changes if not change.key.startswith(JOURNAL)]
        self._check_group(changes)
        for change in changes:
            for key in change.drop:
                self.server.droppers[key].append(self.process)
        # Unlike an HTTP client, a database connection never repeats a request by itself.
        execute_once = cache(partial(self._execute_within_bound, changes, execute))
        if len(changes) > 1:
            return self._send_several(changes, execute_once)
        if changes[0].is_conditional:
            return self._call("put", changes[0].key, execute_once, is_write=True)
        return self._sent_again(changes[0].key, execute)

    def _execute_within_bound(self, changes: Sequence[Change], execute: Callable[[], Any]) -> Any:
        """Check how many tasks with near deadlines a kill after this transaction would cost."""
        answers = execute()
        record = self.server.records.get(self.process.name)
        if record is None or self.has_had_trouble:
            return answers
        lease = record.lease_expires_at - record.heartbeat_at
        urgent = [
            task
            for task in self._claimed_tasks()
            if task.expires_at and task.expires_at - task.started_at < 1.5 * lease
        ]
        lost_keys = {each.key for each in changes if each not in self._etags}
        self._raced_claims |= {
            (task.id, task.lease_id) for task in urgent if batch_key(task.batch_id) in lost_keys
        }
        raced_count = sum((task.id, task.lease_id) in self._raced_claims for task in urgent)
        bound = 2 * record.threads
        self.server.counts["claims beyond the bound"] += len(urgent) > bound
        if len(urgent) > bound + min(raced_count, bound):
            raise Violation(f"bound: {record.id} holds {len(urgent)} tasks with near deadlines")
        return answers

    def _claimed_tasks(self) -> list[Task]:
        running = (task for task in self.server.tasks() if task.status is TaskStatus.RUNNING)
        return [task for task in running if task.worker_id == self.process.name]

    def _check_group(self, changes: Sequence[Change]) -> None:
        keys = [key for change in changes for key in {change.key, *change.add, *change.drop}]
        if len(set(keys)) < len(keys):
            report("group: two of its changes have a key in common")
        if len(changes) > groups.MAX_GROUP_CHANGES:
            report(f"group: it has {len(changes)} changes")
        for change in changes:
            if self._is_late(change.begun):
                report(f"index: {change.key} was sent after its writer's time was up")

    def _send_several(self, changes: Sequence[Change], execute: Callable[[], Any]) -> Any:
        counts = self.server.counts
        counts["groups"] += 1
        if fate := self.fates.get(("put group", self._alike["put group"] + 1)):
            counts[f"{fate.kind} groups"] += 1
        keys = ", ".join(change.key for change in changes)
        try:
            answers = self._call("put", f"group/ {keys}", execute, is_write=True)
        except StoreRefused as error:
            raise GroupRefused("the group was rejected") from error
        counts["partly lost groups"] += 0 < answers.count(Conflict()) < len(changes)
        return answers

    def _apply(self, change: Change) -> str | Conflict:
        self.server.caller = self.process.name
        self.server.is_late = self._is_late(change.begun)
        if self.server.is_late:
            self.server.late_writers[change.key] = self.process
        answer = super()._apply(change)
        if isinstance(answer, str):
            self._etags.setdefault(change, set()).add(answer)
        return answer
