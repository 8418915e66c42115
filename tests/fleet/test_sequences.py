"""What tasks with an order key cost, and how soon they start or expire."""

from contextlib import suppress
from functools import partial
from itertools import pairwise

import pytest

from buquet.core import sequences
from buquet.errors import Contention
from buquet.ledger.ledger import Ledger
from tests.fleet.fleet import new_fleet

STORES = [None, "sqlite", "postgres-far"]


@pytest.fixture
def commits(monkeypatch):
    """The batches that any process has tried to write."""
    written, prepare = [], Ledger._prepare_commit

    def note(ledger, old, new, *arguments):
        written.append(new.id)
        return prepare(ledger, old, new, *arguments)

    monkeypatch.setattr(Ledger, "_prepare_commit", note)
    return written


def seconds_to_finish(fleet, workers=1):
    begun = fleet.engine.time
    fleet.start(workers)
    fleet.finish()
    return fleet.engine.time - begun


@pytest.mark.parametrize("profile", STORES)
@pytest.mark.parametrize(("pause", "most"), [(0, 2.1), (10, 3)])
def test_a_task_takes_at_most_three_writes(profile, commits, pause, most):
    with new_fleet(profile=profile) as fleet:
        fleet.start()
        fleet.run(5)
        ids = []
        for _ in range(100):
            ids.append(fleet.submit(0.01, order_key="key"))
            fleet.run(pause)
        fleet.finish()
        fleet.run(5)

        assert list(fleet.waits) == ids
        assert len(commits) <= most * 100


@pytest.mark.parametrize("profile", STORES)
@pytest.mark.parametrize("workers", [1, 4])
def test_a_key_runs_at_least_as_fast_as_a_chain(profile, workers):
    with new_fleet(profile=profile) as fleet:
        ids = [fleet.submit(0.001, order_key="key") for _ in range(100)]
        ordered = seconds_to_finish(fleet, workers)
        assert list(fleet.waits) == ids
    with new_fleet(profile=profile) as fleet:
        ids = []
        for _ in range(100):
            ids.append(fleet.submit(0.001, depends_on=ids[-1:]))
        assert ordered <= seconds_to_finish(fleet, workers)


@pytest.mark.parametrize("profile", STORES)
def test_keys_run_in_parallel_and_each_runs_one_task_at_a_time(profile):
    with new_fleet(profile=profile) as fleet:
        by_key = [[fleet.submit(10, order_key=str(key)) for _ in range(5)] for key in range(16)]

        assert seconds_to_finish(fleet, workers=2) < 2 * 5 * 10
        fleet.run(5)
        for ids in by_key:
            tasks = map(fleet.queue.get, ids)
            assert all(one.ended_at <= other.started_at for one, other in pairwise(tasks))


@pytest.mark.parametrize("profile", STORES)
def test_a_keys_tasks_do_not_each_queue_behind_a_newer_backlog(profile):
    with new_fleet(profile=profile) as fleet:
        ids = [fleet.submit(0.1, order_key="key") for _ in range(40)]
        for _ in range(400):
            fleet.submit(1)
        fleet.start(threads=2)

        fleet.run(45)

        assert ids[-1] in fleet.waits
        assert len(fleet.waits) < 200


@pytest.mark.parametrize("profile", STORES)
@pytest.mark.parametrize("between", [0, 40])
@pytest.mark.parametrize(
    ("head_delay", "submitted_after", "ttl"),
    [(0, 0, 30), (0, 20, 30), (0, 0, 420), (0, 420, 30), (7200, 20, 30)],
    ids=["running", "running before", "before parking", "parked", "delayed"],
)
def test_a_waiting_task_expires_within_seconds(profile, between, head_delay, submitted_after, ttl):
    with new_fleet(profile=profile) as fleet:
        fleet.start(threads=1)
        head = fleet.submit(7200, order_key="key", delay=head_delay)
        for _ in range(between):
            fleet.submit(0, order_key="key")
        fleet.run(submitted_after)
        ids = [fleet.submit(0, order_key="key", ttl=ttl + later) for later in (15, 0)]

        fleet.run(ttl + 20)

        for task in map(fleet.queue.get, ids):
            assert task.expiry_reason == f"waiting behind {head}"
            assert (task.expired_at - task.expires_at).total_seconds() < 3


def test_an_idle_worker_makes_no_requests_for_a_stuck_keys_length():
    calls = []
    for length in (1000, 10_000):
        with new_fleet() as fleet:
            fleet.submit(0, order_key="key", delay=86400)
            fleet.queue.submit_many([("work", 0)] * length, order_key="key")
            fleet.start()
            fleet.run(600)
            fleet.calls.clear()
            fleet.run(1800)
            calls.append(fleet.calls["get"])

    assert calls[1] <= 2 * calls[0]


@pytest.mark.parametrize(
    ("producers", "least"), [(1, 3.5), pytest.param(16, 7, marks=pytest.mark.heavy)]
)
def test_how_many_submits_a_key_accepts_per_second_on_s3(producers, least):
    def submit_flat_out(queue):
        while fleet.engine.time < 60:
            with suppress(Contention):
                stored.append(queue.submit("work", 0.01, order_key="key").id)

    with new_fleet(profile="aws") as fleet:
        stored = []
        fleet.add_producers(producers)
        fleet.start(2)
        for process, queue in fleet.producers:
            fleet.engine.start(process, "submit", partial(submit_flat_out, queue))
        fleet.run(120)

        assert len(stored) >= least * 60
        assert list(fleet.waits) == sorted(stored, key=sequences.position)


def test_an_order_key_adds_about_three_requests_on_s3():
    def requests(order_key):
        with new_fleet() as fleet:
            fleet.start()
            fleet.run(10)
            fleet.calls.clear()
            for _ in range(100):
                fleet.submit(0.01, order_key=order_key)
                fleet.run(1)
            return fleet.calls

    extra = requests("key") - requests(None)

    assert max(extra[name] for name in ("put", "list", "get")) <= 1.3 * 100
