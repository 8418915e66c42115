"""A store in memory that behaves like S3 toward lists: it has a journal, and times in seconds."""

import random
from collections import Counter

from attrs import evolve

from buquet import Queue, StoreAccessDenied
from buquet.store import PAGE, Store
from buquet.store.base import commit_in_steps
from buquet.store.journal import Journal
from buquet.store.s3.store import PendingDeletes
from tests.support.helpers import World


class BucketView(Store):
    """One process's connection. Entries that it has not deleted when it is dropped stay for good.

    Without `keeps_journal`, it deletes entries as 0.6 does.
    """

    def __init__(self, bucket, *, keeps_journal=True, denied=None):
        self.clock = bucket.clock
        self.requests = Counter()
        self._bucket = bucket
        self._denied = denied
        self.entry_journal = Journal(self) if keeps_journal else None
        delete = self.entry_journal.record_and_delete if keeps_journal else self.delete
        self._drops = PendingDeletes(delete, self.clock)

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
        self._drops.flush_if_due()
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

    def commit(self, change):
        answer = commit_in_steps(self, change, self._drops.add)
        self._drops.flush_if_due()
        return answer

    def flush(self):
        self._drops.flush()

    def close(self):
        self.flush()

    def now(self):
        return self.clock.now()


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
