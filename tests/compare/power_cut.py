"""A power cut that strikes just after dependent tasks have started."""

CHAIN_COUNT = 6
CHAIN_LENGTH = 4
LINK_SECONDS = 3

SECONDS_UNTIL_CUT = 0.02
"""The time from a dependent's start to the cut. Any durable write in between saves its claim."""


class ChainsInPowerCut:
    """Chains of tasks of the type `link`. Every other chain has a deadline.

    Args:
        cut_power: Kills all workers, undoes the writes that aren't on disk, and starts new workers.
    """

    def __init__(self, fleet, plan, outcomes, *, cut_power):
        self._fleet = fleet
        self._plan = plan
        self._outcomes = outcomes
        self._cut_power = cut_power
        self._begun_at = None
        self._is_cut_planned = False
        self._ids_with_deadline = []
        self._ids_without_deadline = []
        self._ended_at = {}

    def register(self, worker):
        worker.task("link")(self._handle)

    def begin(self):
        """Submit the chains. They share their first task, so one cut can hit them all."""
        queue = self._fleet.queue
        self._begun_at = self._fleet.engine.time
        first = queue.submit("link", LINK_SECONDS)
        for number in range(CHAIN_COUNT):
            has_deadline = number % 2 == 0
            options = {"ttl": self._plan.ttl} if has_deadline else {}
            task_ids = self._ids_with_deadline if has_deadline else self._ids_without_deadline
            previous = first
            for _ in range(CHAIN_LENGTH):
                previous = queue.submit("link", LINK_SECONDS, depends_on=previous, **options)
                task_ids.append(previous.id)

    def figures(self):
        """Return the figures that only this incident has."""
        if self._begun_at is None:
            return {}
        now = self._fleet.engine.time
        ended_at = max(self._ended_at.get(each, now) for each in self._ids_without_deadline)
        return {
            "missed deadlines": self._outcomes.count_missed(self._ids_with_deadline),
            "chain time": round(ended_at - self._begun_at),
        }

    def _handle(self, seconds, context):
        engine = self._fleet.engine
        if context.dependencies and not self._is_cut_planned:
            self._is_cut_planned = True
            engine.at(engine.time + SECONDS_UNTIL_CUT, self._cut_power)
        self._outcomes.handle(seconds, context)
        self._ended_at[context.task.id] = engine.time
