"""A backlog with near deadlines takes few round trips, and keeps its order."""

from unittest import mock

import pytest

from buquet import TaskStatus
from buquet.core import keys
from buquet.worker.claim import results, write
from buquet.worker.scheduler.backlog.round_robin import RoundRobin
from buquet.worker.scheduler.choosing.read_ahead import ReadAhead
from buquet.worker.scheduler.remote.risky_reads import RiskyReads
from tests.fleet.database import ROUND_TRIP_SECONDS
from tests.fleet.fleet import new_fleet
from tests.fleet.tenants import Site
from tests.simulation.faults.planting import returns, with_altered
from tests.support.planted_faults import caught

QUICK = 0.0002
ROUND_TRIP = ROUND_TRIP_SECONDS["postgres-far"]


@pytest.fixture
def fleet():
    with new_fleet(1, "postgres-far") as fleet:
        yield fleet


def submit_backlog(fleet, count, **options):
    return [fleet.submit(QUICK, **{"ttl": 100} | options) for _ in range(count)]


def run_until(fleet, condition):
    for _ in range(5000):
        if condition():
            return
        fleet.run(0.002)
    raise AssertionError("It didn't happen within ten seconds.")


def count_round_trips(fleet, task_count):
    """Return how many round trips fit into the time that the next tasks take."""
    begun_at = fleet.engine.time
    ended = fleet.ended
    run_until(fleet, lambda: fleet.ended >= ended + task_count)
    return (fleet.engine.time - begun_at) / ROUND_TRIP


def start_and_read_ahead(fleet, task_id, **settings):
    """Start a worker, and run until it has read a task long before its turn."""
    batch_id = keys.batch_id_of_task(task_id)
    with mock.patch.object(fleet.bucket, "get", wraps=fleet.bucket.get) as get:
        fleet.start(**settings)
        run_until(fleet, lambda: mock.call(keys.batch_key(batch_id)) in get.call_args_list)
    fleet.run(2 * ROUND_TRIP)
    assert fleet.queue.get(task_id).status is TaskStatus.PENDING


@pytest.mark.parametrize("threads", [2, 3, 8])
@pytest.mark.parametrize("ttl", [12, 100])
def test_two_tasks_per_thread_take_under_two_round_trips(fleet, threads, ttl):
    submit_backlog(fleet, 60 * threads, ttl=ttl)
    fleet.start(threads=threads)
    run_until(fleet, lambda: fleet.ended >= 10 * threads)

    assert count_round_trips(fleet, 40 * threads) < 2 * 20


@pytest.mark.parametrize("tenant_count", [3, 200])
def test_tenants_take_as_few_round_trips(fleet, tenant_count):
    site = Site(fleet, fair="tenant")
    for number in range(500):
        site.submit(f"tenant-{number * tenant_count // 500}", [QUICK], ttl=100)
    site.start()
    run_until(fleet, lambda: fleet.ended >= 80)

    assert count_round_trips(fleet, 320) < 2 * 20


def test_share_of_a_dead_peer_takes_as_few_round_trips(fleet):
    fleet.start(2)
    fleet.run(70)
    fleet.processes[0].die()
    fleet.queue.pause()
    fleet.run(5)
    submit_backlog(fleet, 800)
    fleet.queue.resume()
    run_until(fleet, lambda: fleet.ended >= 460)

    assert count_round_trips(fleet, 320) < 2 * 20


def test_workers_rarely_race_for_a_live_peers_share(fleet):
    submit_backlog(fleet, 800)

    fleet.start(12)
    fleet.finish()

    assert fleet.calls["refused"] < 0.25 * 800


@pytest.mark.parametrize(("profile", "group_size"), [("postgres-far", 8), ("postgres", 16)])
def test_only_a_distant_server_gets_half_of_the_bound_at_a_time(profile, group_size):
    with new_fleet(1, profile) as fleet:
        for _ in range(500):
            fleet.submit(0.002, ttl=100)
        fleet.start()
        run_until(fleet, lambda: fleet.ended >= 160)
        fleet.calls.clear()

        count_round_trips(fleet, 320)

    assert fleet.calls["put"] == pytest.approx(320 / group_size, rel=0.15)


def test_groups_merge_again_after_slow_tasks_have_split_them(fleet):
    for number in range(700):
        fleet.submit(fleet.vary(0.1) if 40 < number < 200 and number % 20 == 0 else QUICK, ttl=100)
    fleet.start()
    run_until(fleet, lambda: fleet.ended >= 360)
    fleet.calls.clear()

    count_round_trips(fleet, 320)

    assert fleet.calls["put"] < 1.1 * 320 / 8


@pytest.mark.parametrize("options", [{"ttl": None}, {"ttl": 600}, {"max_retries": 0}], ids=str)
def test_other_backlogs_are_not_read_ahead(fleet, options):
    submit_backlog(fleet, 300, **options)

    with mock.patch.object(ReadAhead, "end", autospec=True) as end_read:
        fleet.start()
        fleet.finish()

    assert not end_read.called


def test_task_that_is_cancelled_after_its_read_does_not_start(fleet):
    task_id = submit_backlog(fleet, 200)[120]
    start_and_read_ahead(fleet, task_id)

    fleet.queue.cancel(task_id)
    fleet.run(2)

    assert fleet.queue.get(task_id).status is TaskStatus.CANCELLED
    assert task_id not in fleet.waits
    assert fleet.ended == 199


def test_task_that_is_replaced_after_its_read_runs_last_with_its_new_input(fleet):
    submit_backlog(fleet, 120)
    task_id = fleet.submit(QUICK, ttl=100, unique="report")
    submit_backlog(fleet, 180)
    start_and_read_ahead(fleet, task_id)

    fleet.queue.submit("work", 0.5, ttl=100, unique="report", on_conflict="replace")
    fleet.finish()
    fleet.run(1)

    assert list(fleet.waits).index(task_id) >= 301 - 16
    assert fleet.queue.get(task_id).input == 0.5


def test_task_that_misses_its_deadline_after_its_read_does_not_start(fleet):
    task_ids = submit_backlog(fleet, 200, ttl=3)
    start_and_read_ahead(fleet, task_ids[120])

    fleet.processes[0].pause(3.5)
    fleet.run(20)

    assert fleet.queue.get(task_ids[120]).status is TaskStatus.EXPIRED
    assert max(fleet.waits.values()) < 3


def test_pause_stops_tasks_that_were_read_ahead(fleet):
    task_ids = submit_backlog(fleet, 200)
    start_and_read_ahead(fleet, task_ids[120])

    fleet.engine.start(fleet.processes[0], "pause", fleet.workers[0].queue.pause)
    fleet.run(10)

    assert task_ids[120] not in fleet.waits
    assert fleet.queue.get(task_ids[120]).version == 1


@pytest.mark.parametrize(
    ("task_type", "options"),
    [
        ("other", {"priority": 1}),
        ("other", {"ttl": 2}),
        ("work", {"priority": 1, "ttl": 100}),
        ("work", {"priority": 1, "max_retries": 0}),
    ],
    ids=str,
)
def test_urgent_task_overtakes_those_that_were_read_ahead(fleet, task_type, options):
    task_ids = submit_backlog(fleet, 400)
    start_and_read_ahead(fleet, task_ids[120], types=("work", "other"))
    urgent = []

    def submit():
        urgent.append(fleet.workers[0].queue.submit(task_type, QUICK, **options))

    fleet.engine.start(fleet.processes[0], "submit", submit)
    run_until(fleet, lambda: urgent)
    started_count = len(fleet.waits)
    run_until(fleet, lambda: urgent[0].id in fleet.waits)

    assert list(fleet.waits).index(urgent[0].id) <= started_count + 32


@pytest.mark.parametrize("seconds", [0.005, 0.02])
def test_slow_task_gets_a_thread_among_older_and_newer_quick_ones(fleet, seconds):
    for number in range(300):
        task_id = fleet.submit(seconds, "other" if number == 100 else "work", ttl=100)
        if number == 100:
            slow_id = task_id

    fleet.start(types=("work", "other"))
    fleet.finish()

    assert list(fleet.waits).index(slow_id) <= 100 + 16


def test_dependents_do_not_wait_for_the_backlog(fleet):
    task_ids = submit_backlog(fleet, 600)
    dependent_ids = [
        fleet.submit(QUICK, priority=1, depends_on=[each]) for each in task_ids[100:300]
    ]

    fleet.start()
    fleet.finish()

    order = list(fleet.waits)
    pairs = zip(task_ids[100:300], dependent_ids, strict=True)
    assert max(order.index(dependent) - order.index(each) for each, dependent in pairs) < 64


def test_results_that_lose_races_hold_up_no_others(fleet):
    def handle(seconds, context):
        if len(fleet.waits) % 8 == 0:
            fleet.queue.cancel(context.task.id)
        fleet.handle(seconds, context)

    fleet.handler = handle
    submit_backlog(fleet, 480)
    fleet.start()
    run_until(fleet, lambda: fleet.ended >= 80)

    assert count_round_trips(fleet, 320) < 4 * 20


def test_expiring_tasks_leaves_connections_to_those_that_are_in_time(fleet):
    submit_backlog(fleet, 600, ttl=1)
    fleet.run(2)
    submit_backlog(fleet, 600, ttl=3)

    fleet.start()
    fleet.run(4)

    assert fleet.ended == 600


def test_few_free_threads_prefetch_few_tasks(fleet):
    for _ in range(300):
        fleet.submit(fleet.vary(0.05), ttl=100)
    fleet.start(types=("work", "other"))
    run_until(fleet, lambda: fleet.ended >= 50)
    for _ in range(6):
        fleet.submit(60, "other", priority=1, ttl=100)
    fleet.run(2)

    running_counts = []
    for _ in range(40):
        fleet.run(0.03)
        running_counts.append(len(list(fleet.queue.list("running", task_type="work"))))

    assert max(running_counts) < 16 - 6


def test_failed_read_ahead_holds_up_no_task(fleet):
    fleet.database.fault = lambda request: "refuses" if request.key.count(" ") > 40 else None
    submit_backlog(fleet, 300)

    fleet.start()
    fleet.finish(within=3)

    assert len(fleet.waits) == 300


def retry_lost_races(try_commit, context, writes, **options):
    return try_commit(context, try_commit(context, writes, **options), **options)


@pytest.mark.parametrize(
    "fault",
    [
        caught(
            "nothing is read ahead",
            ReadAhead.begin,
            returns([]),
            test_two_tasks_per_thread_take_under_two_round_trips,
        ),
        caught(
            "tenants' batches aren't read ahead",
            RoundRobin.next_heaps,
            returns([]),
            test_tenants_take_as_few_round_trips,
        ),
        caught(
            "a peer's share is read ahead after lost races",
            RiskyReads.would_waste_copy,
            with_altered("_peers_are_active_until", 0),
            test_workers_rarely_race_for_a_live_peers_share,
        ),
        caught(
            "small groups never merge",
            results._seconds_to_wait,
            with_altered("dispatcher.writing_threads", 0),
            test_groups_merge_again_after_slow_tasks_have_split_them,
        ),
        caught(
            "an outdated copy's claim is tried again",
            write._try_commit,
            retry_lost_races,
            test_task_that_is_replaced_after_its_read_runs_last_with_its_new_input,
        ),
        caught(
            "claims from copies take the thread of a batch that is being read",
            ReadAhead._may_use_copies,
            returns(True),
            test_slow_task_gets_a_thread_among_older_and_newer_quick_ones,
        ),
        caught(
            "replacements go before chores",
            results._write_and_replace,
            with_altered("dispatcher.has_chores", returns(False)),
            test_dependents_do_not_wait_for_the_backlog,
        ),
    ],
)
def test_planted_fault_is_caught(fault, request):
    with new_fleet(1, "postgres-far") as fleet:
        fault.assert_fails_its_test(request, fleet=fleet)
