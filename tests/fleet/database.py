"""A store that behaves like PostgreSQL, for a simulated fleet."""

import random
from collections import deque
from contextlib import contextmanager
from importlib.util import find_spec

import buquet.store
from buquet import StoreUnavailable, StoreUnclear
from buquet.store import Conflict
from tests.fleet.cloud import Request
from tests.simulation.engine import SimClock
from tests.simulation.notifications import Channel
from tests.support.bucket import MemoryBucket

ROUND_TRIP_SECONDS = {"postgres": 0.001, "postgres-far": 0.01}
SYNC_SECONDS = 0.002
"""How long a write waits for the disk."""

ROW_SECONDS = 0.00005
"""What each row adds to a request."""

SHARED_CONNECTIONS = 3

# `make compare` also runs releases that don't mark their heartbeats.
is_heartbeat = getattr(buquet.store, "is_heartbeat", lambda: False)


class Database:
    """The server in front of a fleet's table. `fault` and `delay` work as they do in `Cloud`."""

    def __init__(self, fleet, profile, seed):
        self.table = fleet.bucket
        self.calls = fleet.calls
        self.chance = random.Random(f"network {seed}")
        self.fault = lambda request: None
        self.delay = lambda request: 0
        self._round_trip = ROUND_TRIP_SECONDS[profile]
        self.channel = Channel(fleet.engine, (self._round_trip + SYNC_SECONDS) / 2)

    def store(self, process, **options):
        """Return a store that can do what `PostgresStore` can in the imported release."""
        if find_spec("buquet.store.groups") is None:
            return Client(self, process, **options)
        from tests.fleet.grouping import GroupingClient

        return GroupingClient(self, process, **options)

    def draw_seconds(self, request, row_count):
        """Return how long a request takes."""
        seconds = self._round_trip + row_count * ROW_SECONDS
        if request.operation in ("put", "delete"):
            seconds += SYNC_SECONDS
        return seconds * self.chance.uniform(0.8, 1.2) + self.delay(request)


class Connections:
    """Some of a process's connections, which are lent in order of arrival."""

    def __init__(self, clock, count):
        self._clock = clock
        self._count = count
        self._line = deque()

    @contextmanager
    def lend(self, timeout):
        turn = self._clock.event()
        self._line.append(turn)
        try:
            if len(self._line) > self._count and not turn.wait(timeout):
                raise StoreUnavailable("All connections of this process are busy.")
            yield
        finally:
            self._line.remove(turn)
            if len(self._line) >= self._count:
                self._line[self._count - 1].set()


class Client(MemoryBucket):
    """One process's store, with the pool, timeouts and retries of `PostgresStore`.

    If it `is_instant`, its requests take no time, never fail and aren't counted.
    """

    def __init__(self, database, process, *, is_instant=False):
        super().__init__(SimClock(process), keeps_journal=True)
        self.is_bucket = not is_instant
        self._database = database
        self._table = database.table
        self._process = process
        self._is_instant = is_instant
        self._for_heartbeats = Connections(self.clock, 1)
        self._for_others = Connections(self.clock, SHARED_CONNECTIONS)

    def get(self, key, **options):
        return self._request("get", key, lambda: self._table.get(key, **options))

    def put(self, key, body, **conditions):
        def write():
            answer = self._table.put(key, body, **conditions)
            self._database.calls["refused"] += isinstance(answer, Conflict)
            return answer

        return self._request("put", key, write, can_repeat=not any(conditions.values()))

    def list(self, prefix, **options):
        return self._request("list", prefix, lambda: self._table.list(prefix, **options))

    def delete(self, keys):
        if keys := tuple(keys):
            self._request("delete", keys[0], lambda: self._table.delete(keys), len(keys))

    def delete_if(self, key, etag):
        return self._request("delete", key, lambda: self._table.delete_if(key, etag))

    def _request(self, operation, key, execute, row_count=1, *, can_repeat=True):
        if self._is_instant:
            return execute()
        request = Request(self._process, operation, {"Key": key})
        connections = self._for_heartbeats if is_heartbeat() else self._for_others
        is_unclear = False
        for timeout in self.try_timeouts(operation):
            try:
                with connections.lend(timeout / 3):
                    return self._exchange(request, execute, row_count, timeout)
            except StoreUnavailable:
                continue
            except TimeoutError:
                is_unclear = operation == "put"
                if not can_repeat:
                    break
        if is_unclear:
            raise StoreUnclear("A write may or may not have taken effect.")
        raise StoreUnavailable("The server doesn't respond.")

    def _exchange(self, request, execute, row_count, timeout):
        """Send a request once. It arrives even if its sender gives up or dies meanwhile."""
        self._process.check_alive()
        database = self._database
        engine = self._process.engine
        fault = database.fault(request)
        seconds = database.draw_seconds(request, row_count)
        responses = []
        if not fault:
            database.calls[request.operation] += 1
            engine.at(engine.time + seconds / 2, lambda: responses.append(execute()))
        if fault == "hangs" or seconds > timeout:
            self.clock.sleep(timeout)
            raise TimeoutError
        self.clock.sleep(seconds)
        if fault == "refuses":
            raise StoreUnavailable("The server is restarting.")
        return responses[0]
