"""Django backends on in-memory buckets whose commits a test can observe."""

import json
import threading
from contextlib import contextmanager
from unittest.mock import patch

from django.test import override_settings

from buquet import Queue
from buquet.contrib.django import queues
from buquet.store import MemoryStore
from tests.contrib.django.project.settings import BACKEND
from tests.support.bucket import BucketView

ALIASES = ("default", "far")


class WatchedBucket(BucketView):
    """Notes how many commits are under way at once, and lets a test step in before each."""

    def __init__(self, name, clock):
        super().__init__(MemoryStore(clock=clock))
        self.bucket = name
        self.is_bucket = True
        self.before_commit = lambda _: None
        self.most_under_way = 0
        self._under_way = set()

    def commit(self, change):
        self._under_way.add(change)
        try:
            self.most_under_way = max(self.most_under_way, len(self._under_way))
            self.before_commit(change)
            return super().commit(change)
        finally:
            self._under_way.remove(change)

    def hold_until_under_way(self, numbers):
        """Let none of the calls with these numbers finish until all of them have started."""
        barrier = threading.Barrier(len(numbers), timeout=20)
        unseen = set(numbers)

        def hold(change):
            if (number := number_in(change)) in unseen:
                unseen.remove(number)
                barrier.wait()

        self.before_commit = hold


def number_in(change):
    input = json.loads(change.body)["tasks"][0]["input"]
    return input["args"][0] if "args" in input else next(iter(input.values()))


@contextmanager
def new_buckets(clock, **options):
    def connect_to_bucket(bucket):
        return Queue(WatchedBucket(bucket, clock), doorbell=False, **options)

    tasks = {alias: {"BACKEND": BACKEND, "OPTIONS": {"bucket": alias}} for alias in ALIASES}
    with patch.object(queues, "connect", connect_to_bucket), override_settings(TASKS=tasks):
        yield
