"""The rules of progress and order, judged from the plan, the stored tasks and the handlers.

The model knows nothing of the scheduler. For each thing that can hold a task back, it keeps the
time until which it did. Times are seconds since the start of the run.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime

from attrs import define, field, frozen

from buquet import Task, TaskStatus
from buquet.core.records import ALL_TASK_TYPES
from tests.simulation.constants import control_gap
from tests.simulation.engine import START
from tests.simulation.hearing import Hearing
from tests.simulation.plan import Actor, Plan
from tests.simulation.witness import Rules, Violation, Witness

TICK = 0.25
"""How often the rules are checked."""

REQUEST = {"s3": 0.05, "sqlite": 0.002}
"""How long a request takes on average, rounded up."""

SLACK = {"s3": 1.5, "sqlite": 0.5}
"""What a bound leaves out: the requests of a claim, and the error of the clock."""

PROMPTER = {"s3": 0.5, "sqlite": 0.1}
"""How much less that is for a task without a limit on an idle worker."""

HELD_BY_PEER = 1.0
"""For how long a worker may keep a slot or a start that it does not use."""

ROSTERS_AGREE_AT = 5.0
"""From when on workers that have begun together know each other."""

AT_RISK = 9.0
"""A task this near to its deadline is at risk, whatever waits and however the clocks differ."""

BRIEF = 2.0
"""Old tasks that take no longer may have half of the threads for a while."""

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
    hearing: Hearing = field(init=False)
    _workers: list[Actor] = field(factory=list)
    """Those that are alive, and were not told to stop."""
    _unhooked: dict[str, tuple[Task, Actor, float]] = field(factory=dict)
    """Expired tasks whose hook is still to be called: by whom, and by when."""
    _pending: dict[str, Task] = field(factory=dict)
    _stored_at: dict[str, float] = field(factory=dict)
    _claims: dict[str, _Limit | None] = field(factory=dict)
    _closed_until: dict[_Limit, float] = field(factory=lambda: defaultdict(float))
    _paused_until: dict[str, float] = field(factory=dict)
    _handlers: Counter[str] = field(factory=Counter)
    _ends: dict[str, list[float]] = field(factory=lambda: defaultdict(list))
    _busy_until: dict[str, float] = field(factory=lambda: defaultdict(float))
    _outranked_at: dict[tuple[str, str], float] = field(factory=lambda: defaultdict(float))
    """By worker and task: when the worker last had to look for a higher priority first."""
    _passed: list[tuple[float, Task, _Limit | None, str]] = field(factory=list)
    _in_order: dict[str, Task] = field(factory=dict)
    """The running tasks that have passed no older task."""
    _jumps: set[str] = field(factory=set)
    """The batches that have passed an older task since one of those ran."""
    _brief_types: set[str] = field(factory=set)
    _leavers: list[Actor] = field(init=False)
    _backlog: int = 0
    """The most batches that were pending at once."""

    def __attrs_post_init__(self) -> None:
        self.hearing = Hearing(self._server, self._plan)
        self._leavers = [each for each in self._plan.workers if each.leaves < math.inf]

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
        faults = max([faults, *(each.dies or 0 for each in self._gone())])
        return max(worker.begins, faults and faults + worker.lease + worker.poll)

    def _gone(self) -> list[Actor]:
        """Return the workers that the plan has stopped or killed."""
        return [each for each in self._leavers if each.leaves <= self._now]

    def _may_start_at(
        self, task: Task, worker: Actor, granted: _Limit | None = None, spare: float = 0.0
    ) -> float:
        """Return from when on a task lacks only a thread, given room in the limit `granted`.

        The first `spare` seconds that a missing ring may cost are no excuse.
        """
        if task.is_waiting or task.task_type not in worker.types:
            return math.inf  # the rules `wake` and `recheck` bound the wait for dependencies
        limit = self._limit(task, worker)
        return max(
            self._calm_since(worker),
            self._stored_at[task.id] + max(self.hearing.delay(task, worker) - spare, 0),
            _seconds(task.available_at),
            self._paused_until.get(task.task_type, -math.inf) + control_gap(self._plan),
            self._closed_until[limit] if limit and limit != granted else 0.0,
        )

    def _slack(self) -> float:
        """Return the time for requests. Listings in tiny pages are slow, as are unlabelled keys."""
        plan = self._plan
        requests = 2 * self._backlog / plan.page
        if not all(each.has_code for each in plan.actors if each.kind == "producer"):
            requests += self._backlog
        return SLACK[plan.store] + requests * REQUEST[plan.store]

    @property
    def plan(self) -> Plan:
        """The plan of the run."""
        return self._plan

    def control_delay(self) -> float:
        """Return how soon a worker must heed a pause or a cancel, if no request goes wrong."""
        return control_gap(self._plan) + SLACK[self._plan.store or "s3"]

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

    def _note_outranked(self, worker: Actor) -> None:
        """Note the tasks that must wait for a higher priority that isn't in the worker's table.

        The rule `priority` forbids their start, even if a thread is free. The other rules still
        bound the wait of the tasks with the highest priority.
        """
        if self._backlog <= self._plan.kept:
            return
        tasks = self._pending.values()
        startable = [each for each in tasks if self._may_start_at(each, worker) <= self._now]
        highest = max((each.priority for each in startable), default=0)
        for task in startable:
            if task.priority < highest:
                self._outranked_at[worker.name, task.id] = self._now

    def see_task(self, old: Task | None, new: Task) -> None:
        self._close_full_limits()
        if old and old.id in self._pending and new.status is TaskStatus.EXPIRED:
            self._server.counts["expiries"] += 1
            self._check_missed(old)
        if new.status is TaskStatus.EXPIRED and not (old and old.status.is_final):
            self._await_hook(new, old if new.id in self._pending else None)
        self._pending.pop(new.id, None)
        self._claims.pop(new.id, None)
        self._in_order.pop(new.id, None)
        if new.status is TaskStatus.PENDING:
            self._pending[new.id], self._stored_at[new.id] = new, self._now
        elif new.status is TaskStatus.RUNNING:
            worker = self._plan.actor(new.worker_id)
            limit = self._claims[new.id] = self._limit(new, worker)
            self._note_passed(new, worker, limit)
            self._note_crowded(new, worker)
            self._check_starved(new, worker)
            self._server.counts["starts after a pause"] += new.task_type in self._paused_until
            if limit and limit.rate:
                self._close(limit, self._now + limit.spacing)

    def _await_hook(self, task: Task, pending: Task | None) -> None:
        if not _seconds(self._server.calm_since):  # a write without an answer may go unreported
            is_late = pending and _seconds(pending.expires_at) <= self._now
            due = max(self._expires_by(pending) if is_late else 0, self._now + self._slack())
            self._unhooked[task.id] = task, self._plan.actor(self._server.caller), due

    def see_hook(self, task: Task) -> None:
        """Take a call of the hook for expired tasks."""
        self._server.counts["hooks"] += 1
        self._unhooked.pop(task.id, None)

    def tick(self, workers: list[Actor]) -> None:
        """Check the rules, given the workers that are alive."""
        self._workers = workers = [each for each in workers if self._now < each.leaves]
        self._backlog = max(self._backlog, len({each.batch_id for each in self._pending.values()}))
        self._close_full_limits()
        for task_type in {name for each in workers for name in each.types}:
            if self._server.paused_since(task_type):
                self._paused_until[task_type] = self._now
        for worker in workers:
            self._note_threads(worker)
            self._note_outranked(worker)
            self._check_idle(worker)
            self._check_prompt(worker)
        self._check_passed()
        self._check_overdue()
        self._check_hooks()

    def is_settled(self) -> bool:
        """Return whether nothing runs, and nothing is to start, wake or expire soon."""
        soon = self._now + HORIZON
        return not self._workers or not (
            self._claims
            or self._unhooked
            or any(self._moves_before(each, soon) for each in self._pending.values())
        )

    def _moves_before(self, task: Task, soon: float) -> bool:
        if _seconds(task.expires_at) < soon:
            return True
        if task.is_waiting and "order" in task.input:
            others = (each for each in self._pending.values() if not each.is_waiting)
            return all(each.input.get("order") != task.input["order"] for each in others)
        if task.is_waiting:
            return self._pending.keys().isdisjoint(task.depends_on)
        starts = (
            self._may_start_at(task, each) - self.hearing.delay(task, each)
            for each in self._workers
        )
        ends = self._server.pause_ends
        pause_end = max(ends.get(name, 0) for name in (task.task_type, ALL_TASK_TYPES))
        return min(starts) < soon and pause_end < START.timestamp() + soon

    # --- the rules

    def _idle_for(self, task: Task, worker: Actor, spare: float = 0.0) -> float:
        since = max(self._may_start_at(task, worker, spare=spare), self._busy_until[worker.name])
        return min(self._now, _seconds(task.expires_at)) - since

    def _check_idle(self, worker: Actor) -> None:
        """A task that can start takes a free thread within twice `poll_max`, ring or no ring."""
        bound = 2 * worker.poll + self._slack() + self._refills()
        if self._now - self._busy_until[worker.name] <= bound:
            return
        for task in self._pending.values():
            if (idle := self._idle_for(task, worker, spare=worker.poll)) > bound:
                raise Violation(f"idle: {worker.name} left {_name(task)} for {idle:.1f} s")

    def _check_prompt(self, worker: Actor) -> None:
        """An idle worker starts a task as soon as it can have heard of it, and the task is due."""
        slack = self._slack() + self._refills() - PROMPTER[self._plan.store]
        free_at = max(self._busy_until[worker.name], self._calm_since(worker)) + worker.poll
        for task in self._pending.values() if self._now > free_at + slack else ():
            if self._limit(task, worker) or self._may_start_at(task, worker) == math.inf:
                continue
            stored_at, due = self._stored_at[task.id], _seconds(task.available_at)
            # Polls of a backlog that fills a page skip entries that are not yet due.
            awaits_poll = self._backlog >= self._plan.page or self._may_leave_to_peer(task, worker)
            bounds = {
                "prompt": stored_at + self.hearing.within(task, worker),
                "punctual": due + worker.poll * awaits_poll,
                "idle": self._paused_until.get(task.task_type, -math.inf)
                + control_gap(self._plan)
                + 2 * worker.poll,
            }
            if task.available_at <= task.updated_at:
                del bounds["punctual"]
            rule, since = max(bounds.items(), key=lambda each: each[1])
            since = max(since, due, free_at, self._outranked_at[worker.name, task.id])
            if min(self._now, _seconds(task.expires_at)) > since + slack:
                waited = self._now - max(stored_at, due)
                raise Violation(f"{rule}: {worker.name} left {_name(task)} for {waited:.1f} s")

    def _may_leave_to_peer(self, task: Task, worker: Actor) -> bool:
        """Return whether a delayed task may be in the share of a worker that can't start it."""
        due, stored_at = _seconds(task.available_at), self._stored_at[task.id]
        return any(
            each.begins > 0
            or each.leaves < self._now
            or max(self._busy_until[each.name], self._calm_since(each)) + each.poll > due
            or stored_at + self.hearing.within(task, each) > due
            or stored_at < ROSTERS_AGREE_AT
            for each in self._plan.workers
            if each is not worker and task.task_type in each.types
        )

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
        """A higher priority takes the next thread or slot, once the worker can have heard of it."""
        # Among several workers, the tasks of one key may start in any order.
        granted = None if limit and limit.has_peers else limit
        for task in self._pending.values():
            if task.priority > claimed.priority:
                waited = self._now - self._may_start_at(task, worker, granted)
                is_alive = _seconds(task.expires_at) > self._now + self._slack()
                if is_alive and waited > self._hears_within(task, worker) + self._slack():
                    own = self._limit(task, worker)
                    text = f"priority: at {self._now:.1f} s, {worker.name} took {_name(claimed)}"
                    text += f" before {_name(task)}, which had waited {waited:.1f} s"
                    self._passed.append((self._now, task, None if own == granted else own, text))

    def _hears_within(self, task: Task, worker: Actor) -> float:
        """Return how soon a busy worker finds a task: a plain submit at once, others by a poll."""
        is_new = task.version == 1 and task.available_at <= task.updated_at
        is_free = not self._limit(task, worker) and task.task_type not in self._paused_until
        is_calm = self._stored_at[task.id] > self._calm_since(worker) + worker.poll
        if is_new and is_free and is_calm and self._backlog < self._plan.page:
            return min(self.hearing.while_busy(task, worker), worker.poll)
        return worker.poll

    def _rivals(self, claimed: Task, worker: Actor) -> Iterator[Task]:
        """Yield the known tasks of the same priority that lack nothing but a thread."""
        for task in self._pending.values():
            if task.priority != claimed.priority or self._limit(task, worker):
                continue
            waited = self._now - self._may_start_at(task, worker)
            if waited > self._hears_within(task, worker) + self._slack() + self._refills():
                yield task

    def _note_crowded(self, claimed: Task, worker: Actor) -> None:
        """Long tasks without a deadline take no more than a quarter from tasks at risk."""
        if any(seconds <= BRIEF for _, seconds in claimed.input["script"]):
            self._brief_types.add(claimed.task_type)
        if claimed.expires_at or claimed.task_type in self._brief_types or worker.threads == 1:
            return
        beside = [
            task
            for task in self._in_order.values()
            if (task.worker_id, task.priority) == (worker.name, claimed.priority)
            and task.task_type == claimed.task_type
            and task.expires_at is None
            and _seconds(task.started_at) + task.input["script"][0][1] > self._now + self._slack()
        ]
        if len(beside) < worker.threads / 4:
            return
        for task in self._rivals(claimed, worker):
            is_at_risk = _seconds(task.expires_at) < self._stored_at[task.id] + AT_RISK
            if is_at_risk and _seconds(task.expires_at) > self._now + self._slack():
                text = f"crowded: {worker.name} took {_name(claimed)} before {_name(task)}"
                self._passed.append((self._now, task, None, text))

    def _check_starved(self, claimed: Task, worker: Actor) -> None:
        """While a lone worker runs no old task, only three batches in a row pass the oldest."""
        has_jumped = claimed.expires_at and any(
            task.expires_at is None and task.available_at < claimed.available_at
            for task in self._rivals(claimed, worker)
        )
        if has_jumped:
            self._server.counts["jumps"] += 1
            self._jumps.add(claimed.batch_id)
        else:
            self._in_order[claimed.id] = claimed
        if self._in_order or len(self._plan.workers) > 1:
            self._jumps.clear()
        # The claims of other threads may overtake that of the oldest.
        if len(self._jumps) > 3 + 2 * (worker.threads - 1):
            raise Violation(f"starved: {len(self._jumps)} batches have passed an older task")

    def _check_passed(self) -> None:
        """Report a passed task, unless a claim for it or for its limit was already under way."""
        while self._passed and self._passed[0][0] + 10 * REQUEST[self._plan.store] < self._now:
            at, task, limit, text = self._passed.pop(0)
            batch = self._server.batches[task.batch_id].tasks
            is_served = any(
                each.started_at and _seconds(each.started_at) > at - 0.5 for each in batch
            )
            if not (is_served or (limit and self._closed_until[limit] >= at)):
                raise Violation(text)

    def _expires_by(self, task: Task) -> float:
        """Return by when a pending task must have expired, whatever holds it back.

        That is `poll_max` and a second after its deadline, and `poll_max` later if a worker has
        gone. Of more than a worker lists or remembers, it is the next sweep.
        """
        plan, workers, stored_at = self._plan, self._plan.workers, self._stored_at[task.id]
        poll = max(each.poll for each in workers)
        heard_at = stored_at + max(self.hearing.delay(task, each) for each in workers)
        since = max(_seconds(task.expires_at), heard_at, *(each.begins for each in workers))
        has_faults = self._server.calm_since > START
        if has_faults:
            since = max(since, *map(self._calm_since, workers))
        if 2 * self._backlog >= min(plan.page, 2 * plan.constants.get("deadlines", math.inf)):
            return since + 2 * workers[0].sweep_interval + self._slack()  # so long a lock lasts
        rounds = self._backlog // plan.constants.get("late at once", math.inf)
        requests = self._slack() + 5 * rounds * REQUEST[plan.store]
        return since + poll * (1 + bool(has_faults or self._gone())) + 1 + requests

    def _check_overdue(self) -> None:
        """A late task expires on time."""
        for task in self._pending.values() if self._workers else ():
            late = self._now - _seconds(task.expires_at)
            if late > 0 and self._now > self._expires_by(task):
                raise Violation(f"overdue: {_name(task)} is {late:.1f} s late, and pending")

    def _check_hooks(self) -> None:
        """Its hook is called within the same time, unless the process that has expired it fails."""
        for task, actor, due in list(self._unhooked.values()):
            if self._server.calm_since > START or (actor.dies or math.inf) <= self._now:
                del self._unhooked[task.id]
            elif self._now > due:
                raise Violation(f"hook: {actor.name} has expired {_name(task)}, and tells nobody")


def _name(task: Task) -> str:
    return f"{task.id} ({task.task_type}, key {task.input['customer']}, priority {task.priority})"
