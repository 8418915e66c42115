"""A free worker finds a task within `poll_max`, whatever its peers and the index do."""

import math
from datetime import timedelta

import pytest

from buquet import StoreUnavailable, Sweeper
from buquet.core import index, keys
from buquet.worker.claim import read
from buquet.worker.run.threads import Threads
from buquet.worker.scheduler.backlog.table import Table
from buquet.worker.scheduler.finding.scans import Scans
from buquet.worker.scheduler.remote.hints import ClaimHints, _hash_entry_key
from tests.fleet.fleet import CLAIM, POLL_MAX
from tests.simulation.faults.planting import with_altered
from tests.support.planted_faults import caught


@pytest.mark.parametrize(("rate", "seconds"), [(0.3, 30), (4, 10)])
@pytest.mark.parametrize("half_is", ["killed", "busy", "serving other types"])
def test_tasks_start_within_poll_max_with_half_the_fleet_unavailable(fleet, half_is, rate, seconds):
    fleet.start(4, threads=1, types=["other"] if half_is.startswith("serv") else ["work", "other"])
    fleet.start(4)
    for _ in range(4 * (half_is == "busy")):
        fleet.submit(3600, "other")
    fleet.run(20)
    for process in fleet.processes[: 4 * (half_is == "killed")]:
        process.die()

    ids = fleet.traffic(rate, seconds, takes=2)
    fleet.run(10)

    assert max(fleet.waits[each] for each in ids) <= POLL_MAX + CLAIM


def test_start_latency_recovers_after_a_deploy(fleet):
    fleet.start(6)
    fleet.traffic(2, 5)
    for worker in fleet.workers:
        fleet.engine.start(fleet.processes[0], "stop", worker.stop)
    fleet.start(3)
    fleet.traffic(5, 20)

    ids = fleet.traffic(5, 10)
    fleet.finish()

    assert sorted(fleet.waits[each] for each in ids)[len(ids) // 2] <= 0.6


def old_minutes_take(fleet, seconds):
    recent = keys.ready_minute_prefix(keys.minute_of(fleet.engine.now()) - 7)

    def on_request(store, operation, key, *_, after="", **__):
        if operation == "list" and key == keys.READY and after < recent:
            if seconds:
                store.clock.sleep(seconds)
            raise StoreUnavailable("The listing timed out.")

    fleet.on_request = on_request


@pytest.mark.parametrize(
    "seconds",
    [0, 25, 600],
)
def test_recent_tasks_run_if_scan_of_old_entries_fails_or_is_slow(fleet, seconds):
    old = fleet.submit(0)
    fleet.run(3600)
    old_minutes_take(fleet, seconds)
    fleet.start()

    ids = fleet.traffic(0.3, 60)
    fleet.run(10)
    assert max(fleet.waits[each] for each in ids) <= POLL_MAX + CLAIM
    assert old not in fleet.waits

    fleet.on_request = lambda *_, **__: None
    fleet.finish(within=seconds + 10)


def test_sweep_expires_recent_tasks_if_scan_of_old_entries_fails(fleet):
    fleet.submit(0, ttl_seconds=1)
    fleet.run(5)
    old_minutes_take(fleet, 0)

    report = Sweeper(fleet.queue, threads=1).sweep_once()

    assert (report.expired, report.errors) == (1, 1)


def test_a_slow_submit_is_found_beside_a_backlog_of_others(fleet):
    for _ in range(1200):
        fleet.submit(0, "other")
    task = fleet.submit(0)
    (entry,) = fleet.bucket.list(keys.first_entry_prefixes(task)[0])
    body = fleet.bucket.get(entry.key).body
    fleet.bucket.delete([entry.key])
    fleet.start(sweep_interval=None)
    fleet.run(100)

    fleet.bucket.put(entry.key, body)
    fleet.run(2 * POLL_MAX)

    assert task in fleet.waits


def test_wrong_claim_hint_delays_task_by_about_half_a_lease(fleet, monkeypatch):
    def everything(_hints):
        return " ".join(_hash_entry_key(each.key) for each in fleet.bucket.list(keys.READY))

    monkeypatch.setattr(ClaimHints, "encode", everything)
    fleet.start(2, threads=1, lease=timedelta(seconds=20))
    fleet.run(21)  # between two watches, so that the workers poll one after the other

    fleet.submit(3600, priority=1)
    task = fleet.submit(0)
    fleet.run(30)

    assert task in fleet.waits
    assert 10 < fleet.waits[task] <= 10 + POLL_MAX + CLAIM


def test_replayed_task_in_a_running_batch_starts_within_poll_max(fleet):
    _, task = fleet.submit_batch([600, 0])
    fleet.queue.cancel(task)
    fleet.start()
    fleet.run(21)

    fleet.queue.replay(task)
    fleet.run(POLL_MAX + CLAIM)

    assert task in fleet.waits


def _for_ever(apply_claim_hints, table, hints, now, until):
    apply_claim_hints(table, hints, now, math.inf)


def _as_already_held(read, context, candidate, *rest, **options):
    if held := context.batches.get(candidate.entry.batch_id):
        candidate = candidate._replace(entry=index.entry_of(held.batch))
    return read(context, candidate, *rest, **options)


PLANTED_FAULTS = [
    caught(
        "a long backlog is never reviewed",
        Scans.due_at,
        with_altered("has_long_backlog", False),
        test_a_slow_submit_is_found_beside_a_backlog_of_others,
    ),
    caught(
        "scans run in the poll loop",
        Threads.start_scan,
        lambda _original, threads, scan: scan(),
        test_recent_tasks_run_if_scan_of_old_entries_fails_or_is_slow,
        seconds=25,
    ),
    caught(
        "a batch that is held is not read again for a new entry",
        read._read_claimable_batch,
        _as_already_held,
        test_replayed_task_in_a_running_batch_starts_within_poll_max,
    ),
    caught(
        "a hint is believed for ever",
        Table.apply_claim_hints,
        _for_ever,
        test_wrong_claim_hint_delays_task_by_about_half_a_lease,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault):
    fault.assert_fails_its_test(request)
