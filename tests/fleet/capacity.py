"""Gives the simulated bucket of a fleet a capacity, in requests a second."""

LISTED_KEY_COST = 0.02
DELETED_KEY_COST = 0.4
"""The work for each key of a request, in requests, going by the CPU time of SeaweedFS."""

REQUESTS_PER_TASK = 5
"""In a fleet, a task takes a submit, two reads, a claim and a result."""


class Throttling:
    """A store that answers 503 beyond its capacity. Its token bucket holds a second's requests."""

    def __init__(self, fleet, capacity):
        self.tasks_per_second = capacity / REQUESTS_PER_TASK
        self._engine = fleet.engine
        self._capacity = capacity
        self._empty_at = fleet.engine.time - 1
        fleet.cloud.fault = self._admit

    def _admit(self, _request):
        now = self._engine.time
        token_at = max(self._empty_at, now - 1) + 1 / self._capacity
        if token_at > now:
            return "refuses"
        self._empty_at = token_at
        return None


class Queueing:
    """A store that serves requests in turn, including those whose senders have given up."""

    def __init__(self, fleet, capacity):
        self.tasks_per_second = capacity / (REQUESTS_PER_TASK + DELETED_KEY_COST)
        self._fleet = fleet
        self._capacity = capacity
        self._idle_at = 0
        fleet.cloud.delay = self._join_queue

    def _join_queue(self, request):
        now = self._fleet.engine.time
        self._idle_at = max(self._idle_at, now) + self._cost(request) / self._capacity
        return self._idle_at - now

    def _cost(self, request):
        params = request.params
        if request.operation == "list":
            after = params.get("StartAfter", "")
            page = self._fleet.bucket.list(request.key, after=after, limit=params["MaxKeys"])
            return 1 + len(page) * LISTED_KEY_COST
        deleted_keys = params.get("Delete", {}).get("Objects", ())
        return 1 + len(deleted_keys) * DELETED_KEY_COST
