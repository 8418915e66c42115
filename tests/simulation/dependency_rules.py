"""The rules of `depends_on`, judged from what the store held at each moment."""

from collections import defaultdict
from collections.abc import Collection, Sequence
from datetime import datetime, timedelta

from attrs import define, field

from buquet import Task, TaskStatus
from buquet.core import dependencies, index, keys
from buquet.core.keys import Entry
from buquet.core.model import Revision
from buquet.core.records import WorkerRecord
from buquet.sweeper import blocked
from tests.simulation.engine import START
from tests.simulation.plan import Plan
from tests.simulation.witness import Rules, Violation, Witness, report, revisions

WOKEN_WITHIN = timedelta(seconds=3)
"""How long a wake may take if nothing has gone wrong."""

TAKES_OVER_WITHIN = timedelta(seconds=45)
"""How long a recheck may wait for a thread, or for the lock of a sweeper that has gone."""

HIDDEN_FOR = timedelta(hours=1)
"""How long sweepers may miss the end of a dependency whose old entry was not deleted."""

FAILURES = {TaskStatus.FAILED, TaskStatus.CANCELLED, TaskStatus.EXPIRED}


@define(eq=False)
class DependencyRules(Rules):
    """Keeps its own record of who waits, and of how each task has ended over time."""

    _server: Witness
    _plan: Plan
    _outcomes: dict[str, list[tuple[datetime, TaskStatus | None]]] = field(
        factory=lambda: defaultdict(list)
    )
    """When each task ended and how; None for when it was created or replayed."""
    _waiting: dict[str, datetime] = field(factory=dict)
    """The tasks that wait, and since when."""
    _bereft: set[str] = field(factory=set)
    """Ended tasks of which a dependency was deleted. Another task may have its id by now."""
    _revived: dict[str, Collection[str]] = field(factory=dict)
    """Tasks replayed with dependents that have not failed again, with the reported exceptions."""
    _hidden_until: dict[str, datetime] = field(factory=dict)
    """Until when such an entry has hidden from sweepers that a task need not wait."""

    def see_task(self, old: Task | None, new: Task) -> None:
        for revision in revisions(old, new):
            if new.depends_on:
                self._check_step(new, revision)
            if revision.event in ("created", "replayed"):
                self._outcomes[new.id].append((self._server.now(), None))
            elif revision.status.is_final and revision.event != "archived":
                self._outcomes[new.id].append((self._server.now(), revision.status))
                self._waiting.pop(new.id, None)
                if revision.status in FAILURES:
                    self._revived.pop(new.id, None)
        if wrong := self._left_cancelled(new):
            raise Violation(wrong)

    def _check_step(self, task: Task, revision: Revision) -> None:
        if revision.event in ("created", "replayed"):
            self._waiting[task.id] = self._server.now()
            there = {each.id for each in self._server.tasks()}
            if task.id in self._bereft or not there.issuperset(task.depends_on):
                if not self._server.is_late:
                    raise Violation(f"needed: {task.id} waits for a task that was deleted")
                self._bereft.add(task.id)
        elif task.id in self._bereft:  # its writer was suspended for a day in its last request
            self._waiting.pop(task.id, None)
        elif revision.event == "unblocked":
            self._check_unblock(task, self._waiting.pop(task.id))
        elif revision.event == "claimed" and task.id in self._waiting:
            raise Violation(f"order: {task.id} was claimed while it waited")
        elif "dependency" in revision.details:
            self._check_cascade(task, revision)

    def _since(self, task_id: str, since: datetime) -> dict[TaskStatus, datetime]:
        """Return the outcomes that a task has had from a time on, and when first."""
        all_ = self._outcomes[task_id]
        then = [(since, outcome) for at, outcome in all_ if at <= since][-1:]
        later = [(at, outcome) for at, outcome in all_ if at > since]
        return {outcome: at for at, outcome in reversed(then + later) if outcome}

    def _check_unblock(self, task: Task, since: datetime) -> None:
        self._server.counts["unblocks"] += 1
        ends = {each: self._since(each, since) for each in task.depends_on}
        for task_id, outcomes in ends.items():
            if not (TaskStatus.COMPLETED in outcomes if _is_strict(task) else outcomes):
                raise Violation(f"order: {task.id} was unblocked before {task_id}")
        # A replay can slip past a check that is under way, but not past one that begins later.
        last = max(min(outcomes.values()) for outcomes in ends.values()) - timedelta(seconds=1)
        for task_id in ends if self._server.calm_since < last else ():
            if not self._since(task_id, last):
                raise Violation(f"order: {task.id} was unblocked though {task_id} was replayed")

    def _check_cascade(self, task: Task, revision: Revision) -> None:
        self._server.counts["cascades"] += 1
        named, how = revision.details["dependency"], revision.details["reason"].split()[-1]
        is_true = how in FAILURES & self._since(named, self._waiting[task.id]).keys()
        fits = (how == "expired") == (revision.status is TaskStatus.EXPIRED)
        if not (is_true and fits and named in task.depends_on and _is_strict(task)):
            raise Violation(f"cascade: {task.id} is {revision.status} since {named} {how}")

    def see_deleted(self, gone: Collection[Task]) -> None:
        ids = {task.id for task in gone}
        self._bereft -= ids
        for task in self._server.tasks():
            if lost := ids.intersection(task.depends_on):
                if not task.status.is_final and task.id not in self._bereft:
                    raise Violation(f"needed: {min(lost)} was deleted, and {task.id} needs it")
                self._bereft.add(task.id)

    def see_revived(self, replayed: Collection[Task], errors: Collection[str]) -> None:
        """Check the report of a replay with dependents, now and at later cascades."""
        self._server.counts["revived dependents"] += sum(bool(each.depends_on) for each in replayed)
        for task in replayed:
            since = revisions(task, self._server.task(task.id))
            if FAILURES.isdisjoint(each.status for each in since):
                self._revived[task.id] = errors
        for wrong in filter(None, map(self._left_cancelled, self._server.tasks())):
            report(wrong)

    def _left_cancelled(self, task: Task) -> str:
        named = task.history[-1].details.get("dependency")
        is_left = task.status is TaskStatus.CANCELLED and named in self._revived
        if is_left and task.id not in {*self._revived[named], *self._bereft}:
            return f"replay: {task.id} stays cancelled because of {named}, which was replayed"
        return ""

    def see_heartbeat(self, record: WorkerRecord) -> None:
        server, now = self._server, self._server.now()
        for task in map(server.task, self._waiting):
            decided = self._decided_at(task)
            if decided is None:
                continue
            if self._is_undisturbed() and now - decided > WOKEN_WITHIN:
                raise Violation(f"wake: nothing went wrong, and nobody has woken {task.id}")
            if self._is_end_hidden(task, decided):
                self._hidden_until[task.id] = min(now, decided + HIDDEN_FOR)
            since = max(decided, server.calm_since, task.available_at, record.started_at)
            since = max(since, self._hidden_until.get(task.id, START))
            is_overdue = (
                now - since > 2 * dependencies.DEPENDENCY_RECHECK_INTERVAL + TAKES_OVER_WITHIN
            )
            if is_overdue and self._plan.actor(record.id).stops is None:
                raise Violation(f"recheck: {task.id} still waits, {now - decided} too long")

    def _is_undisturbed(self) -> bool:
        """Return whether no request has failed, and no worker was killed and replaced.

        A worker may be killed between storing a result and waking its dependents.
        """
        has_crash = any(each.is_dead and each.machine for each in self._server.processes.values())
        return self._server.calm_since == START and not has_crash

    def _is_end_hidden(self, task: Task, decided: datetime) -> bool:
        """Return whether an entry that was left behind makes a completed dependency seem to wait.

        Sweepers take such an entry's word if they know of more than a few blocked batches, and
        until a worker dies.
        """
        server, now = self._server, self._server.now()
        unfinished = sum(bool(each.unfinished) for each in server.batches.values())
        records = [each for each in server.records.values() if server.get(keys.worker_key(each.id))]
        has_died = any(decided < each.lease_expires_at <= now for each in records)
        if has_died or unfinished <= blocked.MAX_BLOCKED_TO_REREAD_ALL:
            return False
        ends = (each for each in self._needs(task) if self._outcomes[each][-1][1] == "completed")
        batches = {each: server.batches.get(each) for each in map(keys.batch_id_of_task, ends)}
        live = [each for each in records if not each.is_lapsed_at(now)]

        def seems_to_wait(entry: Entry) -> bool:
            has_worker = any(entry.task_type in each.task_types for each in live)
            is_stuck = entry.count == 1 and (server.paused_since(entry.task_type) or not has_worker)
            return bool(entry.is_waiting or entry.due > now.timestamp() or is_stuck)

        return any(
            seems_to_wait(entry)
            and index.entry_state(entry, batches[entry.batch_id]) is index.EntryState.STALE
            for entry in map(keys.parse_entry, server.keys_under(keys.READY))
            if entry and entry.batch_id in batches and self._is_left_behind(entry.key)
        )

    def _is_left_behind(self, key: str) -> bool:
        """Return whether a delete has failed, or its writer has died unnoticed: it is no worker."""
        dead = {each.name for each in self._server.droppers[key] if each.is_dead}
        return key in self._server.undeleted or bool(dead - self._server.records.keys())

    def _needs(self, task: Task) -> Sequence[str]:
        return task.depends_on

    def _decided_at(self, task: Task) -> datetime | None:
        """Return since when a task has had no reason to wait; None if it has one."""
        since, needs = self._waiting[task.id], self._needs(task)
        states = [self._outcomes[each][-1] for each in needs]
        times = [max(at for at, _ in states)] if all(outcome for _, outcome in states) else []
        # A large join that misses a failure finds it when the dependencies before it have ended.
        is_small = (
            len({*map(keys.batch_id_of_task, needs)}) <= dependencies.MIN_BATCHES_TO_SAVE_PROGRESS
        )
        for at, outcome in states if _is_strict(task) else ():
            is_told = at > since and self._is_undisturbed()
            if outcome in FAILURES and (is_small or is_told):
                times.append(at)
        return max(min(times), since) if times else None


def _is_strict(task: Task) -> bool:
    return task.has_dependencies and task.on_dependency_failure != "run"
