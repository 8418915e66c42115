"""An expired task says why it did not start, whether a worker or a sweep expires it."""

import pytest

from buquet import Limit, Queue, Sweeper, Worker
from buquet.core import timing
from tests.fleet.fleet import new_fleet
from tests.fleet.limits import Limited
from tests.simulation.engine import Process


@pytest.mark.parametrize("by_sweep", [False, True])
@pytest.mark.parametrize(
    ("reason", "settings"),
    [
        ("no worker", {"types": ("other",)}),
        ("paused", {}),
        ("backlog", {"threads": 1}),
        ("at its limit", {"limits": {"concurrency": 1}}),
    ],
)
def test_the_reason_is_recorded(reason, settings, by_sweep):
    with new_fleet() as fleet:
        if reason == "paused":
            fleet.queue.pause("work")
        fleet.submit(40)
        fleet.start(sweep_interval=None, **settings)
        fleet.run(1)
        late = fleet.submit(0, ttl_seconds=30)
        fleet.run(29)
        if by_sweep:
            fleet.processes[0].die()
        fleet.run(20)
        if by_sweep:
            Sweeper(fleet.queue, threads=1).sweep_once()

        assert fleet.queue.get(late).expiry_reason == reason


def test_exhausted_rate_limit_is_the_reason_only_for_its_own_key(fleet):
    limited = Limited(fleet)
    limited.declare(Limit("mail", rate="1/h", per="key"))
    limited.submit(2, 0, "ann")
    limited.start(1, threads=1, sweep_interval=None)
    fleet.run(10)
    limited.submit(1, 20, "busy")
    fleet.run(6)

    late = [limited.submit(1, 0, key, ttl_seconds=2)[0] for key in ("ann", "bob")]
    fleet.run(30)

    assert [fleet.queue.get(each).expiry_reason for each in late] == ["at its limit", "backlog"]


def test_a_sweep_knows_of_a_limit_that_a_busy_worker_has_seen_too_late(fleet):
    limited = Limited(fleet)
    limited.declare(Limit("mail", rate="1/h", per="key"))
    limited.submit(1, 600, "ann")
    limited.start(1, threads=1)
    fleet.run(1)

    [late] = limited.submit(1, 0, "ann", ttl_seconds=1)
    fleet.run(65)

    assert fleet.queue.get(late).expiry_reason == "at its limit"


def drain(queue):
    worker = Worker(queue, check=False)
    worker.task("work")(lambda input: None)
    worker.drain()


def sweep(queue):
    Sweeper(queue, threads=1).sweep_once()


@pytest.mark.parametrize("expire", [sweep, drain])
def test_the_lease_of_a_killed_worker_is_not_taken_for_a_backlog(fleet, expire):
    fleet.start()
    fleet.run(3)
    fleet.processes[0].die()
    late = fleet.submit(0, ttl_seconds=10)
    fleet.run(35)

    process = Process(fleet.engine, "command")
    fleet.engine.start(process, "main", lambda: expire(Queue(fleet.store_for(process))))
    fleet.run(5)

    assert fleet.queue.get(late).expiry_reason == "no worker"


def test_a_busy_worker_stays_alive_for_a_process_that_read_its_record_long_ago(fleet):
    fleet.submit(600)
    fleet.start(threads=1, sweep_interval=None)
    fleet.run(1)
    workers = fleet.queue.ledger.workers
    read_at = fleet.queue.now()
    old_records = workers.live(read_at, but="")
    fleet.run(90)
    late = fleet.queue.get(fleet.submit(0, ttl_seconds=1))
    fleet.run(2)
    now = fleet.queue.now()

    in_long_sweep = list(timing.workers_alive_for(late, old_records, read_at))
    from_cache = list(timing.workers_alive_for(late, workers.live(now, but=""), now))

    assert timing.why_late(late, (), in_long_sweep) == "backlog"
    assert timing.why_late(late, (), from_cache) == "backlog"


def test_a_restarted_worker_does_not_take_its_predecessor_for_busy(fleet):
    fleet.start()
    fleet.run(3)
    fleet.processes[0].die()
    late = fleet.submit(0, ttl_seconds=10)
    fleet.run(35)

    fleet.start()
    fleet.run(10)

    assert fleet.queue.get(late).expiry_reason == "no worker"


def test_a_worker_of_another_type_does_not_take_a_killed_peer_for_busy(fleet):
    fleet.start()
    fleet.start(types=("other",))
    fleet.run(3)
    fleet.processes[0].die()
    late = fleet.submit(0, ttl_seconds=40)

    fleet.run(50)

    assert fleet.queue.get(late).expiry_reason == "no worker"
