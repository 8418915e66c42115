"""Stores that break one rule of the protocol."""

import threading
from contextlib import suppress

from buquet.store import Conflict, MemoryStore
from buquet.testing import FaultyStore


class CarelessStore(FaultyStore):
    """A store that deletes whatever the condition says."""

    def delete_if(self, key: str, etag: str) -> bool:
        self.delete([key])
        return True


class RevivesWhatWasDeleted(MemoryStore):
    def put(self, key, body, **condition):
        return super().put(key, body, **(condition if self.get(key) else {}))


class WritesAfterItsTest(MemoryStore):
    """Tests one kind of condition, and writes only when a rival has tested it too."""

    def __init__(self, racy):
        super().__init__()
        self.racy, self.rivals = racy, threading.Barrier(2)

    def put(self, key, body, **condition):
        if not condition.get(self.racy) or threading.current_thread() is threading.main_thread():
            return super().put(key, body, **condition)
        stored = self.get(key)
        with suppress(threading.BrokenBarrierError):
            self.rivals.wait(timeout=30)
        is_met = (stored and stored.etag) == condition.get("if_match")
        return super().put(key, body) if is_met else Conflict()
