"""A store in memory that behaves like S3 toward lists: it has a journal, and times in seconds."""

import random
from collections import Counter

from attrs import evolve

from buquet import Queue, StoreAccessDenied
from buquet.store import PAGE, BucketStore
from tests.support.helpers import World


class MemoryBucket(BucketStore):
    """The base of buckets in memory. Without `keeps_journal`, it deletes entries as 0.6 does."""

    is_bucket = False  # tests submit in loops, and count the requests of prunes

    def __init__(self, clock, *, keeps_journal):
        super().__init__(clock=clock)
        if not keeps_journal:
            self.entry_journal = None

    def _delete_old_entries(self, keys):
        delete = super()._delete_old_entries if self.entry_journal else self.delete
        delete(keys)

    def now(self):
        return self.clock.now()

    def latest(self):
        return self.now()


class BucketView(MemoryBucket):
    """One process's connection. Entries that it has not deleted when it is dropped stay."""

    def __init__(self, bucket, *, keeps_journal=True, denied=None):
        super().__init__(bucket.clock, keeps_journal=keeps_journal)
        self.requests = Counter()
        self._bucket = bucket
        self._denied = denied

    def _count(self, operation, key):
        self.requests[operation] += 1
        if self._denied and key.startswith(self._denied):
            raise StoreAccessDenied(f"The policy denies {key}.")

    def get(self, key, **options):
        self._count("get", key)
        return self._bucket.get(key, **options)

    def put(self, key, body, **options):
        self._count("put", key)
        return self._bucket.put(key, body, **options)

    def list(self, prefix, *, after="", limit=PAGE):
        self._pending_deletes.flush_if_due()
        self._count("list", prefix)
        page = self._bucket.list(prefix, after=after, limit=limit)
        return [evolve(each, modified=each.modified.replace(microsecond=0)) for each in page]

    def delete(self, keys):
        if keys := list(keys):
            self._count("delete", keys[0])
            self._bucket.delete(keys)

    def delete_if(self, key, etag):
        self._count("delete", key)
        return self._bucket.delete_if(key, etag)


class Bucket(World):
    """A world whose processes each have a `BucketView`."""

    def __attrs_post_init__(self):
        super().__attrs_post_init__()
        self.chance = random.Random(1)

    def queue(self, store=None, *, seed=None, **view):
        chance = random.Random(self.chance.random())
        return Queue(store or BucketView(self.store, **view), chance=chance)

    def stored(self, **filters):
        """Return the tasks that a list should have, from the objects alone, last changed first."""
        wanted = self.queue().inspector.select(filters)
        tasks = [task for batch in self.batches() for task in batch.tasks if wanted.matches(task)]
        return sorted(tasks, key=lambda task: task.updated_at, reverse=True)

    def assert_list(self, limit=None, view=None, **filters):
        """Assert that a list is complete and in order to a second, and return its requests."""
        queue = self.queue(**view or {})
        listed = list(queue.list(limit=limit, **filters))
        assert_same_tasks(listed, self.stored(**filters), limit)
        return queue.store.requests


def assert_same_tasks(listed, stored, limit=None, *, lag=1.0):
    """Assert that `listed` has the first of `stored`, each within `lag` seconds of its place."""
    versions = {task.id: task.version for task in stored}
    assert len({task.id for task in listed}) == len(listed) == len(stored[:limit])
    for task, expected in zip(listed, stored, strict=False):
        assert task.version == versions[task.id]
        assert abs((task.updated_at - expected.updated_at).total_seconds()) <= lag, task
