"""The rules of shared limits, judged from the store and from the handlers that really run."""

import json
from bisect import insort
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from itertools import combinations

from attrs import define, field, frozen

from buquet import Limit, Task, TaskStatus
from buquet.core import keys
from buquet.core.records import WorkerRecord
from buquet.handlers.limit import LimitKey
from tests.simulation.engine import START
from tests.simulation.plan import Plan
from tests.simulation.witness import Rules, Violation, Witness, report

BURST = 1.0
"""How many seconds' worth of starts may come at once, beside one."""

STALLED = timedelta(seconds=60)
"""Longer than a lease and a poll of any plan with a limit."""


@frozen(eq=False)
class _Attempt:
    task: Task
    key: str
    begun: datetime


@define(eq=False)
class LimitRules(Rules):
    """Watches the limit of the type `job`, and of `mail` where that shares it."""

    _server: Witness
    _plan: Plan
    _running: list[_Attempt] = field(factory=list)
    _starts: dict[str, list[float]] = field(factory=lambda: defaultdict(list))
    _slots: dict[str, dict[str, int]] = field(factory=lambda: defaultdict(dict))
    """By key and worker, as stored."""
    _unused_since: dict[tuple[str, str], datetime] = field(factory=dict)
    _changed_at: datetime = START
    """When any task last changed."""

    def limit_of(self, task_type: str) -> Limit | None:
        """Return the limit that handlers of a type declare."""
        plan = self._plan
        if task_type not in plan.limited:
            return None
        return Limit("api", concurrency=plan.concurrency, rate=plan.rate, per="customer")

    def are_slots_held(self) -> bool:
        """Return whether the store has a holder for any key."""
        return any(self._slots.values())

    def _key(self, task: Task) -> str:
        limit = self.limit_of(task.task_type)
        return LimitKey(limit, task.input["customer"]).key if limit else ""

    @contextmanager
    def running(self, task: Task) -> Iterator[None]:
        """Surround the call of a handler."""
        attempt = _Attempt(task, self._key(task), self._server.now())
        self._running.append(attempt)
        try:
            if attempt.key:
                self._server.counts["limited starts"] += 1
                if wrong := self._too_many(attempt.key, attempt) or self._too_fast(attempt):
                    report(wrong)
            yield
        finally:
            self._running.remove(attempt)

    def _too_many(self, key: str, starting: _Attempt | None = None) -> str:
        if self._plan.concurrency is None:
            return ""
        workers = Counter(
            each.task.worker_id
            for each in self._running
            if each.key == key and (each is starting or self._is_valid(each))
        )
        if workers.total() > self._plan.concurrency:
            return f"concurrency: {workers.total()} handlers of {key} run at once"
        if lacking := workers - Counter(self._slots[key]):
            return f"concurrency: {min(lacking)} runs a handler of {key} without a slot"
        return ""

    def _is_valid(self, attempt: _Attempt) -> bool:
        """Return whether its lease has held, and no stopping worker has given up on it."""
        worker, now = self._plan.actor(attempt.task.worker_id), self._server.now()
        if worker.stops and now >= START + timedelta(seconds=worker.stops + worker.grace - 0.1):
            return False
        return self._server.has_held_lease(worker.name, since=attempt.begun)

    def _too_fast(self, attempt: _Attempt) -> str:
        spacing, starts = self.limit_of(attempt.task.task_type).spacing, self._starts[attempt.key]
        insort(starts, attempt.task.started_at.timestamp())
        for (first, begin), (last, end) in combinations(enumerate(starts), 2):
            if (last - first) * spacing > end - begin + BURST + 0.001:
                return f"rate: {last - first + 1} tasks have started in {end - begin:.3f} s"
        return ""

    def see_limit(self, key: str) -> None:
        stored, counts = self._server.get(key), self._server.counts
        holders = json.loads(stored.body).get("holders", ()) if stored else ()
        digest = key.removeprefix(keys.LIMITS).removesuffix(".json")
        old, new = self._slots[digest], {each["worker_id"]: each["slots"] for each in holders}
        self._slots[digest] = new
        self._server.tell(f"limit {digest} {new}")
        if stored:
            counts["evictions"] += len(old.keys() - new.keys() - {self._server.caller})
            counts["places in line"] += sum(not new[each] for each in new.keys() - old.keys())
        for worker in old.keys() - new.keys():
            self._unused_since.pop((digest, worker), None)
        if wrong := self._too_many(digest):
            raise Violation(wrong)

    def see_task(self, old: Task | None, new: Task) -> None:
        self._changed_at = self._server.now()
        if new.status is TaskStatus.RUNNING:
            self._unused_since.pop((self._key(new), new.worker_id), None)

    def see_heartbeat(self, record: WorkerRecord) -> None:
        if self._plan.limited:
            self._check_renewed(record)
            if not self._plan.checks_progress:  # those have slow rates, and stricter rules
                self._check_progress(record)

    def _check_renewed(self, record: WorkerRecord) -> None:
        """See that a worker does not go on renewing a slot that it has no claim for."""
        server, now = self._server, self._server.now()
        own = (task for task in server.tasks() if task.lease_id and task.worker_id == record.id)
        used = Counter(map(self._key, own))
        for key, slots in self._slots.items():
            if key not in record.limits or slots.get(record.id, 0) <= used[key]:
                self._unused_since.pop((key, record.id), None)
                continue
            since = max(self._unused_since.setdefault((key, record.id), now), server.calm_since)
            if now - since > 0.9 * (record.lease_expires_at - record.heartbeat_at):
                raise Violation(f"leak: {record.id} keeps a slot of {key} that it does not use")

    def _check_progress(self, record: WorkerRecord) -> None:
        """See that an idle worker gets the slots that nobody uses, whoever had them."""
        server, since = self._server, self._server.now() - STALLED
        if max(self._changed_at, server.calm_since, record.started_at) > since:
            return
        for task in server.tasks():
            is_due = task.status is TaskStatus.PENDING and server.due(task) < since
            if is_due and task.task_type in record.task_types and self._key(task):
                raise Violation(f"leak: {task.id} waits for a limit that nobody uses")
