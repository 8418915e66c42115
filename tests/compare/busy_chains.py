"""Kills that strike while a worker is finishing tasks and unblocking their dependents."""

from functools import partial

KILL_COUNT = 6
"""Only some kills fall between a result and the check of its dependents."""

SECONDS_BETWEEN_KILLS = 8
CHAINS_PER_KILL = 6
CHAIN_LENGTH = 8
MAX_LINK_SECONDS = 0.01


class BusyChains:
    """Chains of quick tasks of the type `link`. Each kill gets its own chains.

    Args:
        kill: Kills and replaces the worker with a given number.
    """

    def __init__(self, fleet, plan, outcomes, *, kill):
        self._fleet = fleet
        self._plan = plan
        self._outcomes = outcomes
        self._kill = kill
        self._dependency_ids = {}
        self._started_at = {}
        self._starts_until_kill = 0
        self._lease_seconds = 0

    def register(self, worker, number):
        worker.task("link")(lambda seconds, context: self._handle(number, seconds, context))
        self._lease_seconds = worker.settings.lease.total_seconds()

    def begin(self):
        for number in range(KILL_COUNT):
            self._after(number * SECONDS_BETWEEN_KILLS, self._submit_chains)

    def figures(self):
        """Return the figures that only this incident has."""
        if not self._dependency_ids:
            return {}
        longest = max(map(self._seconds_waited, self._dependency_ids))
        # No version can avoid the wait for a lease, which would hide a large difference.
        unavoidable = 0 if self._plan.shares_machine else self._lease_seconds
        return {"dependent wait": round(max(longest - unavoidable, 0), 1)}

    def _seconds_waited(self, task_id):
        dependency = self._fleet.queue.get(self._dependency_ids[task_id])
        if not dependency.status.is_final:
            return 0
        started_at = self._started_at.get(task_id, self._fleet.engine.now())
        return (started_at - dependency.completed_at).total_seconds()

    def _submit_chains(self):
        queue, chance = self._fleet.queue, self._fleet.chance
        self._starts_until_kill = chance.randrange(CHAINS_PER_KILL, 4 * CHAINS_PER_KILL)
        for _ in range(CHAINS_PER_KILL):
            previous = queue.submit("link", 0)
            for _ in range(CHAIN_LENGTH - 1):
                seconds = chance.uniform(0, MAX_LINK_SECONDS)
                task = queue.submit("link", seconds, depends_on=previous)
                self._dependency_ids[task.id] = previous.id
                previous = task

    def _handle(self, worker_number, seconds, context):
        self._started_at.setdefault(context.task.id, self._fleet.engine.now())
        self._starts_until_kill -= 1
        if self._starts_until_kill == 0:
            # Chains move in step, so at the start of one task few others are between two links.
            delay = self._fleet.chance.uniform(0, 5 * MAX_LINK_SECONDS)
            self._after(delay, partial(self._kill, worker_number))
        self._outcomes.handle(seconds, context)

    def _after(self, seconds, function):
        self._fleet.engine.at(self._fleet.engine.time + seconds, function)
