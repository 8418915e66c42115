"""A store that behaves like SQLite, for a simulated fleet."""

from buquet import StoreUnavailable
from buquet.store import Conflict, MemoryStore, Store
from tests.fleet.cloud import Request
from tests.simulation.engine import SimClock

SECONDS = {"get": 0.0002, "list": 0.001, "put": 0.003, "delete": 0.003}


class Disk(MemoryStore):
    """The file that a fleet's processes share. `fault` and `delay` work as they do in `Cloud`."""

    def __init__(self, clock):
        super().__init__(clock)
        self.fault = lambda request: None
        self.delay = lambda request: 0
        self._write_count = 0
        self.booted_at = 0.0
        self._is_in_commit = False
        self._synced_objects = {}
        """What a power cut would restore, for each key written since the last sync."""

    def put(self, key, body, **options):
        self._write_count += 1
        self._synced_objects.setdefault(key, self._objects.get(key))
        answer = super().put(key, body, **options)
        if not isinstance(answer, Conflict):
            self._sync_unless_in_commit()
        return answer

    def delete(self, keys):
        for key in keys:
            if key in self._objects:  # SQLite doesn't sync a transaction that changes nothing
                self._synced_objects.setdefault(key, self._objects[key])
                super().delete([key])
                self._sync_unless_in_commit()

    def commit(self, change):
        [answer] = self.commit_many([change])
        return answer

    def commit_many(self, changes):
        """Make the changes in one transaction, which is synced if any of them is durable."""
        self._is_in_commit = True
        try:
            answers = [MemoryStore.commit(self, change) for change in changes]
        finally:
            self._is_in_commit = False
        has_written = any(not isinstance(answer, Conflict) for answer in answers)
        if has_written and any(change.is_durable for change in changes):
            self._synced_objects.clear()
        return answers

    def _sync_unless_in_commit(self):
        if not self._is_in_commit:
            self._synced_objects.clear()

    def cut_power(self):
        """Undo all changes since the last durable one, and boot the machine again."""
        self.booted_at = self.clock.monotonic()
        for key, synced in self._synced_objects.items():
            if synced is None:
                self._objects.pop(key, None)
            else:
                self._objects[key] = synced
        self._synced_objects.clear()
        self._keys = sorted(self._objects)
        self._write_count += 1

    def revision(self):
        return self._write_count


class Connection(Store):
    """One process's view of the disk, with atomic group commits and a revision to watch."""

    shares_commits = True

    def __init__(self, fleet, process):
        process.booted_at = fleet.bucket.booted_at
        self.clock = SimClock(process)
        self._fleet = fleet
        self._process = process

    def _access(self, operation, key=""):
        """Wait as long as an operation takes, and return the disk."""
        disk = self._fleet.bucket
        request = Request(self._process, operation, {"Key": key})
        while (fault := disk.fault(request)) == "hangs":
            self.clock.sleep(0.5)
        seconds = SECONDS[operation] * self._fleet.chance.uniform(0.5, 1.5)
        is_cached = operation in ("get", "list")
        self.clock.sleep(seconds if is_cached else seconds + disk.delay(request))
        if fault == "refuses":
            raise StoreUnavailable("The disk has failed.")
        self._fleet.calls[operation] += 1
        return disk

    def get(self, key, **options):
        return self._access("get", key).get(key, **options)

    def put(self, key, body, **options):
        return self._access("put", key).put(key, body, **options)

    def commit(self, change):
        return self._access("put", change.key).commit(change)

    def commit_many(self, changes):
        try:
            return self._access("put").commit_many(changes)
        except StoreUnavailable as error:
            return [error] * len(changes)

    def list(self, prefix, **options):
        return self._access("list", prefix).list(prefix, **options)

    def delete(self, keys):
        self._access("delete").delete(keys)

    def delete_if(self, key, etag):
        return self._access("delete", key).delete_if(key, etag)

    def now(self):
        return self.clock.now()

    def revision(self):
        return self._fleet.bucket.revision()
