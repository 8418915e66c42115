"""Kills that strike while workers handle the events of several accounts, each in order."""

from collections import defaultdict
from functools import partial
from itertools import pairwise

from attrs import fields_dict

from buquet import Task

KILL_COUNT = 6
SECONDS_BETWEEN_KILLS = 15

ACCOUNT_COUNT = 4
EVENTS_PER_KILL = 12
"""Each account gets so many events before each kill."""

MAX_EVENT_SECONDS = 0.05
EVENT_TYPES = ("deposit", "deposit", "withdrawal")
"""A change of type starts a new batch, and a kill may then fall between two batches."""


class OrderedEvents:
    """Events with an `order_key`. In a release without that, each depends on the one before.

    Args:
        kill: Kills and replaces the worker with a given number.
    """

    def __init__(self, fleet, plan, outcomes, *, kill):
        self._fleet = fleet
        self._plan = plan
        self._outcomes = outcomes
        self._kill = kill
        self._ids_by_account = defaultdict(list)
        self._started_at = {}
        self._ended_at = {}
        self._starts_until_kill = 0
        self._lease_seconds = 0

    def register(self, worker, number):
        for task_type in dict.fromkeys(EVENT_TYPES):
            worker.task(task_type)(lambda seconds, context: self._handle(number, seconds, context))
        self._lease_seconds = worker.settings.lease.total_seconds()

    def begin(self):
        for number in range(KILL_COUNT):
            self._after(number * SECONDS_BETWEEN_KILLS, self._submit_events)

    def figures(self):
        """Return the figures that only this incident has."""
        if not self._ids_by_account:
            return {}
        accounts = [list(map(self._fleet.queue.get, ids)) for ids in self._ids_by_account.values()]
        pairs = [pair for tasks in accounts for pair in pairwise(tasks)]
        waits = [
            self._start(later) - max(earlier.completed_at, later.created_at)
            for earlier, later in pairs
            if earlier.completed_at
        ]
        latencies = [self._start(task) - task.created_at for tasks in accounts for task in tasks]
        return {
            "chain time": self._without_lease(max(latencies)),
            "dependent wait": self._without_lease(max(waits)),
            "events out of order": sum(self._has_overtaken(*pair) for pair in pairs),
        }

    def _start(self, task):
        return self._started_at.get(task.id, self._fleet.engine.now())

    def _has_overtaken(self, earlier, later):
        ended_at = self._ended_at.get(earlier.id, self._fleet.engine.now())
        return self._start(later) < ended_at

    def _without_lease(self, duration):
        # No version can avoid the wait for a lease, which would hide a large difference.
        unavoidable = 0 if self._plan.shares_machine else self._lease_seconds
        return round(max(duration.total_seconds() - unavoidable, 0), 1)

    def _submit_events(self):
        chance = self._fleet.chance
        self._starts_until_kill = chance.randrange(ACCOUNT_COUNT, 6 * ACCOUNT_COUNT)
        for _ in range(EVENTS_PER_KILL):
            for account in range(ACCOUNT_COUNT):
                ids = self._ids_by_account[account]
                if "order_key" in fields_dict(Task):
                    options = {"order_key": f"account={account}"}
                else:
                    options = {"depends_on": ids[-1], "on_dependency_failure": "run"} if ids else {}
                seconds = chance.uniform(0, MAX_EVENT_SECONDS)
                task_type = EVENT_TYPES[(len(ids) + account) % len(EVENT_TYPES)]
                ids.append(self._fleet.queue.submit(task_type, seconds, **options).id)

    def _handle(self, worker_number, seconds, context):
        self._started_at.setdefault(context.task.id, self._fleet.engine.now())
        self._starts_until_kill -= 1
        if self._starts_until_kill == 0:
            delay = self._fleet.chance.uniform(0, 2 * MAX_EVENT_SECONDS)
            self._after(delay, partial(self._kill, worker_number))
        self._outcomes.handle(seconds, context)
        self._ended_at[context.task.id] = self._fleet.engine.now()

    def _after(self, seconds, function):
        self._fleet.engine.at(self._fleet.engine.time + seconds, function)
