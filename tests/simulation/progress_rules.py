"""The rules of progress and order, judged from the plan, the stored tasks and the handlers.

The model knows nothing of the scheduler. For each thing that can hold a task back, it keeps the
time until which it did. Times are seconds since the start of the run.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime

from attrs import define, field, frozen

from buquet import Task, TaskStatus
from tests.simulation.engine import START
from tests.simulation.plan import Actor, Plan
from tests.simulation.witness import Rules, Violation, Witness

TICK = 0.25
"""How often the rules are checked."""

REQUEST = {"s3": 0.05, "sqlite": 0.002}
"""How long a request takes on average, rounded up."""

SLACK = {"s3": 1.5, "sqlite": 0.5}
"""What a bound leaves out: the requests of a claim, and the error of the clock."""

HELD_BY_PEER = 1.0
"""For how long a worker may keep a slot or a start that it does not use."""

HORIZON = 15.0
"""A run does not wait for what is further ahead."""


@frozen
class _Limit:
    name: str
    concurrency: int | None
    rate: str | None
    has_peers: bool = False

    @property
    def spacing(self) -> float:
        if self.rate is None:
            return 0.0
        count, unit = self.rate.split("/")
        return {"s": 1, "m": 60, "h": 3600}[unit] / int(count)


def _seconds(moment: datetime | None) -> float:
    return (moment - START).total_seconds() if moment else math.inf


@define(eq=False)
class ProgressRules(Rules):
    """Checks that what can start does, by priority, and that the rest expires on time."""

    _server: Witness
    _plan: Plan
    _workers: list[Actor] = field(factory=list)
    """Those that are alive."""
    _pending: dict[str, Task] = field(factory=dict)
    _stored_at: dict[str, float] = field(factory=dict)
    _claims: dict[str, _Limit | None] = field(factory=dict)
    _closed_until: dict[_Limit, float] = field(factory=lambda: defaultdict(float))
    _paused_until: dict[str, float] = field(factory=dict)
    _handlers: Counter[str] = field(factory=Counter)
    _ends: dict[str, list[float]] = field(factory=lambda: defaultdict(list))
    _busy_until: dict[str, float] = field(factory=lambda: defaultdict(float))
    _passed: list[tuple[float, Task, _Limit | None, str]] = field(factory=list)
    _backlog: int = 0
    """The most batches that were pending at once."""

    # --- the model

    @property
    def _now(self) -> float:
        return _seconds(self._server.now())

    def _limit(self, task: Task, worker: Actor) -> _Limit | None:
        plan = self._plan
        if task.task_type in plan.limited:
            users = sum(bool({*each.types} & {*plan.limited}) for each in plan.workers)
            return _Limit(task.input["customer"], plan.concurrency, plan.rate, users > 1)
        if task.task_type == "render":
            return _Limit(worker.name, worker.concurrency, worker.rate)
        return None

    def _close(self, limit: _Limit, until: float) -> None:
        until += HELD_BY_PEER * limit.has_peers
        self._closed_until[limit] = max(self._closed_until[limit], until)

    def _close_full_limits(self) -> None:
        for limit, count in Counter(self._claims.values()).items():
            if limit and count >= (limit.concurrency or math.inf):
                self._close(limit, self._now)

    def _calm_since(self, worker: Actor) -> float:
        """Return since when a worker has run undisturbed, and dead peers have held nothing."""
        faults = _seconds(self._server.calm_since)
        return max(worker.begins, faults and faults + worker.lease + worker.poll)

    def _may_start_at(self, task: Task, worker: Actor, granted: _Limit | None = None) -> float:
        """Return from when on a task lacks only a thread, given room in the limit `granted`."""
        if task.is_waiting or task.task_type not in worker.types:
            return math.inf  # the rules `wake` and `recheck` bound the wait for dependencies
        limit = self._limit(task, worker)
        return max(
            self._calm_since(worker),
            self._stored_at[task.id],
            _seconds(task.available_at),
            self._paused_until.get(task.task_type, -math.inf) + worker.lease / 3,  # a heartbeat
            self._closed_until[limit] if limit and limit != granted else 0.0,
        )

    def _slack(self) -> float:
        """Return the time for requests. Listings in tiny pages are slow, as are unlabelled keys."""
        plan = self._plan
        requests = 2 * self._backlog / plan.page
        if not all(each.has_code for each in plan.actors if each.kind == "producer"):
            requests += self._backlog
        return SLACK[plan.store] + requests * REQUEST[plan.store]

    def _refills(self) -> float:
        """Return the time to pass a backlog through a tiny table, while threads wait for pages."""
        return 4 * (self._backlog // self._plan.kept) * REQUEST[self._plan.store]

    # --- events

    @contextmanager
    def running(self, worker: Actor) -> Iterator[None]:
        """Surround the call of a handler."""
        self._handlers[worker.name] += 1
        self._note_threads(worker)
        try:
            yield
        finally:
            self._note_threads(worker)
            self._handlers[worker.name] -= 1
            self._ends[worker.name].append(self._now)

    def _note_threads(self, worker: Actor) -> None:
        # Between two handlers, a thread writes a result, reads a batch and a limit, and claims.
        recently = self._now - 8 * REQUEST.get(self._plan.store, 0)
        ending = sum(end > recently for end in self._ends[worker.name][-worker.threads :])
        if self._handlers[worker.name] + ending >= worker.threads:
            self._busy_until[worker.name] = self._now

    def see_task(self, old: Task | None, new: Task) -> None:
        self._close_full_limits()
        if old and old.id in self._pending and new.status is TaskStatus.EXPIRED:
            self._server.counts["expiries"] += 1
            self._check_missed(old)
        self._pending.pop(new.id, None)
        self._claims.pop(new.id, None)
        if new.status is TaskStatus.PENDING:
            self._pending[new.id], self._stored_at[new.id] = new, self._now
        elif new.status is TaskStatus.RUNNING:
            worker = self._plan.actor(new.worker_id)
            limit = self._claims[new.id] = self._limit(new, worker)
            self._note_passed(new, worker, limit)
            self._server.counts["starts after a pause"] += new.task_type in self._paused_until
            if limit and limit.rate:
                self._close(limit, self._now + limit.spacing)

    def tick(self, workers: list[Actor]) -> None:
        """Check the rules, given the workers that are alive."""
        self._workers = workers
        self._backlog = max(self._backlog, len({each.batch_id for each in self._pending.values()}))
        self._close_full_limits()
        for task_type in {name for each in workers for name in each.types}:
            if self._server.paused_since(task_type):
                self._paused_until[task_type] = self._now
        for worker in workers:
            self._note_threads(worker)
            self._check_idle(worker)
        self._check_passed()
        self._check_overdue()

    def is_settled(self) -> bool:
        """Return whether nothing runs, and nothing is to start, wake or expire soon."""
        soon = self._now + HORIZON
        return not self._workers or not (
            self._claims or any(self._moves_before(each, soon) for each in self._pending.values())
        )

    def _moves_before(self, task: Task, soon: float) -> bool:
        if _seconds(task.expires_at) < soon:
            return True
        if task.is_waiting:
            return self._pending.keys().isdisjoint(task.depends_on)
        starts = (self._may_start_at(task, worker) for worker in self._workers)
        return min(starts) < soon and not self._server.paused_since(task.task_type)

    # --- the rules

    def _idle_for(self, task: Task, worker: Actor) -> float:
        since = max(self._may_start_at(task, worker), self._busy_until[worker.name])
        return min(self._now, _seconds(task.expires_at)) - since

    def _check_idle(self, worker: Actor) -> None:
        """A task that can start takes a free thread within twice `poll_max`."""
        bound = 2 * worker.poll + self._slack() + self._refills()
        if self._now - self._busy_until[worker.name] <= bound:
            return
        for task in self._pending.values():
            if (idle := self._idle_for(task, worker)) > bound:
                raise Violation(f"idle: {worker.name} left {_name(task)} for {idle:.1f} s")

    def _check_missed(self, task: Task) -> None:
        """A task does not expire if it could have had a free thread for `poll_max`."""
        for worker in self._workers:
            if (
                idle := self._idle_for(task, worker)
            ) > worker.poll + self._slack() + self._refills():
                raise Violation(
                    f"missed: {_name(task)} expired after {worker.name} was free for {idle:.1f} s"
                )

    def _note_passed(self, claimed: Task, worker: Actor, limit: _Limit | None) -> None:
        """A higher priority takes the next thread or slot after at most `poll_max`."""
        # Among several workers, the tasks of one key may start in any order.
        granted = None if limit and limit.has_peers else limit
        for task in self._pending.values():
            if task.priority > claimed.priority:
                waited = self._now - self._may_start_at(task, worker, granted)
                is_alive = _seconds(task.expires_at) > self._now + self._slack()
                if is_alive and waited > worker.poll + self._slack():
                    own = self._limit(task, worker)
                    text = f"{worker.name} took {_name(claimed)} before {_name(task)}"
                    text += f", which had waited {waited:.1f} s"
                    self._passed.append((self._now, task, None if own == granted else own, text))

    def _check_passed(self) -> None:
        """Report a passed task, unless a claim for it or for its limit was already under way."""
        while self._passed and self._passed[0][0] + 10 * REQUEST[self._plan.store] < self._now:
            at, task, limit, text = self._passed.pop(0)
            batch = self._server.batches[task.batch_id].tasks
            is_served = any(
                each.started_at and _seconds(each.started_at) > at - 0.5 for each in batch
            )
            if not (is_served or (limit and self._closed_until[limit] >= at)):
                raise Violation(f"priority: at {at:.1f} s, {text}")

    def _check_overdue(self) -> None:
        """A late task expires by the next sweep, whose lock lasts up to two intervals."""
        for task in self._pending.values() if self._workers else ():
            if task.expires_at:
                since = max(_seconds(task.expires_at), *map(self._calm_since, self._workers))
                if self._now - since > 2 * self._workers[0].sweep_interval + self._slack():
                    raise Violation(f"overdue: {_name(task)} is past its deadline, and pending")


def _name(task: Task) -> str:
    return f"{task.id} ({task.task_type}, key {task.input['customer']}, priority {task.priority})"
