"""Kills that strike while workers run tasks of the kind that a Celery app submits."""

from collections import Counter
from datetime import timedelta
from functools import partial
from itertools import cycle
from uuid import UUID, uuid5

from buquet import Worker
from tests.compare.outcomes import NEVER

KILL_COUNT = 6
SECONDS_BETWEEN_KILLS = 15

CHAIN_LENGTH = 4
PARTS_PER_GROUP = 30
PART_SECONDS = 0.8
"""A group keeps the workers busy for long enough that the other tasks need their fair turns."""

QUICK_SECONDS = 0.05
REMINDERS_PER_KILL = 4
REMINDER_TTL_SECONDS = 5

MAX_JOIN_DEPENDENCIES = 8
"""This is below the size of a group, so that a join may have to resubmit itself repeatedly."""


class CeleryCalls:
    """Single tasks that each have a unique key, and take turns by the name of their queue.

    Each kill gets a group of parts with a join, a chain, and reminders that have a deadline. This
    uses only what earlier releases have, and so doesn't import `buquet.contrib.celery`.

    Args:
        kill: Kills and replaces the worker with a given number.
    """

    def __init__(self, fleet, plan, outcomes, *, kill):
        self._fleet = fleet
        self._plan = plan
        self._outcomes = outcomes
        self._kill = kill
        self._victim_types = cycle(["step", "part", "join"])
        self._victim_type = None
        self._lease_seconds = 0
        self._reminder_ids = []
        self._first_step_ids = []
        self._chain_began_at = {}
        self._chain_ended_at = {}
        self._groups = []
        self._joined_at = {}

    def register(self, worker, number):
        for task_type in ("step", "part", "join", "reminder"):
            handle = worker.task(task_type, fair=lambda call: call["queue"])
            handle(lambda call, context: self._handle(number, call, context))
        self._lease_seconds = worker.settings.lease.total_seconds()

    def begin(self):
        # A producer only gives its tasks a tenant if it knows their functions.
        self.register(Worker(self._fleet.queue), number=None)
        for number in range(KILL_COUNT):
            delay = number * SECONDS_BETWEEN_KILLS
            self._after(delay, self._submit_group)
            # Tasks that are submitted at the same instant as the group wouldn't be behind it.
            self._after(delay + QUICK_SECONDS, partial(self._submit_chain_and_reminders, number))

    def figures(self):
        """Return the figures that only this incident has."""
        if not self._groups:
            return {}
        now = self._fleet.engine.time
        chain_seconds = max(
            self._chain_ended_at.get(chain, now) - began_at
            for chain, began_at in self._chain_began_at.items()
        )
        join_seconds = max(map(self._seconds_until_join, self._groups))
        # Only a chain's first step is sure to be submitted behind a whole group.
        step_waits = [self._fleet.waits.get(task_id, NEVER) for task_id in self._first_step_ids]
        return {
            "missed deadlines": self._outcomes.count_missed(self._reminder_ids),
            "start latency": round(sorted(step_waits)[-2], 1),  # a kill may hold up one step
            "chain time": self._without_lease(chain_seconds),
            "dependent wait": self._without_lease(join_seconds),
            "duplicate tasks": self._count_duplicates(),
        }

    def _without_lease(self, seconds):
        # No version can avoid the wait for a lease, which would hide a large difference.
        unavoidable = 0 if self._plan.shares_machine else self._lease_seconds
        return round(max(seconds - unavoidable, 0), 1)

    def _seconds_until_join(self, part_ids):
        """Return the time since the last part finished, or since the submit if one never did."""
        parts = [self._fleet.queue.get(task_id) for task_id in part_ids]
        if all(part.status.is_final for part in parts):
            ready_at = max(part.completed_at for part in parts)
        else:
            ready_at = parts[0].created_at
        joined_at = self._joined_at.get(part_ids, self._fleet.engine.now())
        return (joined_at - ready_at).total_seconds()

    def _count_duplicates(self):
        tasks = self._fleet.queue.list(limit=None)
        keys = [task.headers["celery_id"] for task in tasks if "celery_id" in task.headers]
        return sum(count - 1 for count in Counter(keys).values())

    def _submit_group(self):
        queue = self._fleet.queue
        self._victim_type = next(self._victim_types)
        part_ids = tuple(
            self._submit(queue, "part", {"queue": "imports"}) for _ in range(PARTS_PER_GROUP)
        )
        self._groups.append(part_ids)
        self._submit(queue, "join", {"queue": "celery", "parts": list(part_ids)})

    def _submit_chain_and_reminders(self, number):
        queue = self._fleet.queue
        self._chain_began_at[number] = self._fleet.engine.time
        first_step = {"queue": "celery", "chain": number, "position": 1}
        self._first_step_ids.append(self._submit(queue, "step", first_step))
        for _ in range(REMINDERS_PER_KILL):
            task_id = self._submit(queue, "reminder", {"queue": "emails"}, ttl=REMINDER_TTL_SECONDS)
            self._reminder_ids.append(task_id)

    def _submit(self, queue, task_type, call, key=None, **options):
        # Keys select shards, so a seed could not be repeated with random keys.
        key = str(key or UUID(int=self._fleet.chance.getrandbits(128)))
        task = queue.submit(
            task_type,
            call,
            unique=key,
            idempotency_scope="celery call",
            unique_for=timedelta(days=1),
            on_conflict="return",
            headers={"celery_id": key},
            **options,
        )
        return task.id

    def _handle(self, worker_number, call, context):
        task_type = context.task.task_type
        self._outcomes.handle(PART_SECONDS if task_type == "part" else QUICK_SECONDS, context)
        # A task that runs again after a kill must give its successor the same key.
        next_key = uuid5(UUID(context.task.headers["celery_id"]), "next")
        if task_type == "step":
            self._continue_chain(context.queue, call, next_key)
        elif task_type == "join":
            self._join(context.queue, call, next_key)
        if task_type == self._victim_type:
            # The kill falls between the successor's submit and this task's result.
            self._victim_type = None
            self._after(0, partial(self._kill, worker_number))
            self._fleet.bucket.clock.sleep(QUICK_SECONDS)

    def _continue_chain(self, queue, call, next_key):
        if call["position"] == CHAIN_LENGTH:
            self._chain_ended_at.setdefault(call["chain"], self._fleet.engine.time)
        else:
            self._submit(queue, "step", call | {"position": call["position"] + 1}, next_key)

    def _join(self, queue, call, next_key):
        unfinished = [each for each in call["parts"] if not queue.get(each).status.is_final]
        if unfinished:
            self._submit(
                queue,
                "join",
                call,
                next_key,
                depends_on=unfinished[-MAX_JOIN_DEPENDENCIES:],
                on_dependency_failure="run",
            )
        else:
            self._joined_at.setdefault(tuple(call["parts"]), self._fleet.engine.now())

    def _after(self, seconds, function):
        self._fleet.engine.at(self._fleet.engine.time + seconds, function)
