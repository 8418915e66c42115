"""An incident in which tasks leak memory, so that their workers are replaced again and again."""

import sys
from collections import Counter
from datetime import timedelta
from functools import partial
from uuid import UUID

from attrs import evolve

from buquet import InvalidPayload, Registry
from tests.simulation.engine import current

TASK_COUNT = 120
SECONDS_BETWEEN_SUBMITS = 0.25
TASK_SECONDS = 0.2

INITIAL_MB = 100
LEAK_MB = 10
LIMIT_MB = 300


class LeakingTasks:
    """Tasks with a deadline and a UUID, on workers that prune, and stop by themselves.

    In a release that lacks them, the app does without `max_memory` and UUIDs as its users would:
    it sets `max_tasks`, and passes strings.
    """

    def __init__(self, fleet, plan, outcomes):
        self._fleet = fleet
        self._plan = plan
        self._outcomes = outcomes
        self._task_ids = []
        self._leaks_by_worker = Counter()
        self.registry = Registry()
        self._function = self.registry.task("leak")(self._leak)

    def limit(self, worker, *, restart):
        """Make a new worker stop at its limit, and call `restart` when it has."""
        if hasattr(worker.settings, "max_memory"):
            # Releases have the module in different folders.
            memory = sys.modules[sys.modules["buquet.worker.run.run"].MemoryLimit.__module__]
            memory.resident_bytes = self._resident_bytes
            worker.settings = evolve(worker.settings, max_memory=LIMIT_MB * 10**6)
        else:
            worker.settings = evolve(worker.settings, max_tasks=(LIMIT_MB - INITIAL_MB) // LEAK_MB)
        worker.settings = evolve(worker.settings, prune_after=timedelta(days=1))
        worker.on_shutdown(restart)

    def begin(self):
        engine = self._fleet.engine
        for number in range(TASK_COUNT):
            submit = partial(self._submit, UUID(int=number))
            engine.at(engine.time + number * SECONDS_BETWEEN_SUBMITS, submit)

    def figures(self):
        if not self._task_ids:
            return {}
        return {
            "missed deadlines": self._outcomes.count_missed(self._task_ids),
            "peak memory": INITIAL_MB + LEAK_MB * max(self._leaks_by_worker.values(), default=0),
        }

    def _submit(self, order_id):
        submit = partial(self._fleet.queue.submit, ttl=self._plan.ttl)
        try:
            task = submit(*self._function.prepare(order_id)[:2])
        except InvalidPayload:
            task = submit("leak", {"order_id": str(order_id)})
        self._task_ids.append(task.id)

    def _leak(self, order_id: str, context):
        self._leaks_by_worker[context.task.worker_id] += 1
        self._outcomes.handle(TASK_SECONDS, context)

    def _resident_bytes(self):
        leaks = self._leaks_by_worker[current().process.name]
        return (INITIAL_MB + LEAK_MB * leaks) * 10**6
