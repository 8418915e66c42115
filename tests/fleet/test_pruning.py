"""Workers prune at the same pace, however often they are replaced."""

from datetime import timedelta
from functools import partial

import pytest

from buquet.client import prune
from buquet.core import keys
from buquet.store import walk

HOUR = 3600


class Deployment:
    """One pruning worker at a time, on a queue that has some old tasks and some recent ones."""

    def __init__(self, fleet, *, old, recent):
        self.fleet = fleet
        self.examined_at = []
        self._finish(old)
        fleet.run(48 * HOUR)
        self._finish(recent)
        fleet.on_request = self._note_request

    def _finish(self, count):
        for _ in range(count):
            self.fleet.queue.cancel(self.fleet.queue.submit("work", 0).id)

    def _note_request(self, store, operation, *arguments, **options):
        if operation == "list" and arguments[0] == keys.LIMITS:  # where each pass ends
            self.examined_at.append(self.fleet.engine.time)

    def run_worker(self, seconds):
        process, worker = self.fleet.add_worker(prune_after=timedelta(days=1))
        self.fleet.engine.start(process, "main", partial(worker.run, max_time=seconds))
        self.fleet.run(seconds + 5)

    @property
    def batch_count(self):
        return len(list(walk(self.fleet.bucket, keys.BATCHES)))


@pytest.mark.parametrize("life", [3, 200], ids=["short-lived", "steady"])
def test_old_tasks_are_pruned_a_page_per_minute(fleet, monkeypatch, life):
    monkeypatch.setattr(prune, "KEYS_EXAMINED_PER_SWEEP", 10)
    deployment = Deployment(fleet, old=45, recent=0)
    end = fleet.engine.time + 200

    while fleet.engine.time < end:
        deployment.run_worker(life)

    assert deployment.batch_count == 5


def test_short_lived_workers_share_one_pass_per_day(fleet, monkeypatch):
    monkeypatch.setattr(prune, "KEYS_EXAMINED_PER_SWEEP", 10)
    deployment = Deployment(fleet, old=3, recent=25)

    def run_workers(count, pause):
        for _ in range(count):
            deployment.run_worker(3)
            fleet.run(pause)

    run_workers(30, pause=25)
    assert (deployment.batch_count, len(deployment.examined_at)) == (25, 1)
    run_workers(22, pause=HOUR)
    assert (deployment.batch_count, len(deployment.examined_at)) == (25, 1)
    fleet.run(2 * HOUR)
    run_workers(30, pause=25)
    assert (deployment.batch_count, len(deployment.examined_at)) == (0, 2)


def test_workers_that_stop_immediately_still_prune(fleet):
    deployment = Deployment(fleet, old=3, recent=0)

    deployment.run_worker(0.3)

    assert deployment.batch_count == 0
