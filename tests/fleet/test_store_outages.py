"""Fleets on the profile `aws`, while their bucket refuses all requests or hangs."""

import random
from collections import Counter
from datetime import timedelta
from functools import partial

import pytest

from buquet import Limit, Queue, Sweeper, TaskStatus
from buquet.clock import EPOCH
from buquet.core import keys
from buquet.ledger.limit_records import LimitRecords
from buquet.sweeper.sweep import Sweep
from buquet.sweeper.sweeper import sweeper_for_command
from buquet.worker.claim.shared_limits import SharedLimits
from tests.fleet.fleet import new_fleet
from tests.simulation.engine import Process
from tests.simulation.faults.planting import returns, with_altered
from tests.support.planted_faults import caught

HEAVY = pytest.mark.heavy
LEASE = 60
ONE_AT_A_TIME = {"limit": Limit("api", concurrency=1)}

either_fault = pytest.mark.parametrize("fault", ["refuses", "hangs"])
either_size = pytest.mark.parametrize("workers", [4, pytest.param(16, marks=HEAVY)])


@pytest.fixture
def fleet():
    with new_fleet(profile="aws") as fleet:
        fleet.contexts = []

        def handler(seconds, context):
            fleet.contexts.append(context)
            fleet.handle(seconds, context)
            return context.attempt

        fleet.handler = handler
        yield fleet


def start_apart(fleet, workers, **settings):
    """Start workers whose heartbeats are spread over their interval."""
    for _ in range(workers):
        fleet.start(**settings)
        fleet.run(LEASE / 3 / workers)


def start_task(fleet, seconds=86000, **options):
    """Submit a task, and return its id and the process that has started it."""
    task_id = fleet.submit(seconds, **options)
    while task_id not in fleet.waits:
        fleet.run(0.5)
    worker_id = fleet.queue.get(task_id).worker_id
    return task_id, next(each for each in fleet.processes if each.name == worker_id)


def start_tasks_for_outage(fleet, workers, seconds, **settings):
    """Start tasks that end during an outage of `seconds`, or up to a lease later."""
    start_apart(fleet, workers, threads=4, **settings)
    durations = [fleet.arrivals.uniform(20, seconds + LEASE) for _ in range(3 * workers)]
    ids = [fleet.submit(takes, max_retries=n % 2) for n, takes in enumerate(durations)]
    fleet.run(15)
    assert len(fleet.contexts) == len(ids)
    return ids


def outage(fleet, fault, seconds, only=None):
    fleet.cloud.fault = lambda request: fault if only in (None, request.process) else None
    fleet.run(seconds)
    fleet.cloud.fault = lambda request: None


def command(fleet, act):
    """Call `act` with a queue in a new process. The returned list gets its result."""
    process = Process(fleet.engine, f"command-{fleet.engine.time}")
    queue = Queue(fleet.store_for(process), chance=random.Random(process.name))
    results = []
    fleet.engine.start(process, "main", lambda: results.append(act(queue)))
    return results


def sweep(queue):
    return sweeper_for_command(queue).sweep_once()


def sweeper(queue, seconds=5):
    stop = queue.store.clock.event()
    interval = timedelta(seconds=seconds)
    sweeper_for_command(queue, stop, interval).run(stop, interval=interval)


def assert_each_ran_once(fleet, ids):
    fleet.run(LEASE)
    tasks = [fleet.queue.get(each) for each in ids]
    assert Counter((task.status, task.output) for task in tasks) == {("completed", 1): len(ids)}
    assert len(fleet.contexts) == len(ids)


def seconds_until_recovered(fleet, task_id):
    begun = fleet.engine.time
    while not fleet.queue.get(task_id).lost_count:
        assert fleet.engine.time < begun + 10 * LEASE
        fleet.run(0.25)
    return fleet.engine.time - begun


def seconds_of_lease_left(fleet, process):
    record = fleet.queue.ledger.workers.read(process.name)
    return (record.lease_expires_at - fleet.queue.now()).total_seconds()


# --- living workers


@either_fault
@pytest.mark.parametrize(
    ("workers", "seconds"),
    [
        (4, 75),
        *(pytest.param(4, seconds, marks=HEAVY) for seconds in (35, 50, 300, 1800)),
        *(pytest.param(16, seconds, marks=HEAVY) for seconds in (35, 50, 75, 300, 1800)),
    ],
)
def test_an_outage_repeats_no_task(fleet, fault, workers, seconds):
    ids = start_tasks_for_outage(fleet, workers, seconds)

    outage(fleet, fault, seconds)

    assert_each_ran_once(fleet, ids)


@either_fault
@pytest.mark.parametrize(
    ("workers", "seconds", "lease"),
    [
        (4, 75, LEASE),
        pytest.param(4, 700, 600, marks=HEAVY),
        pytest.param(4, 4000, LEASE, marks=HEAVY),
        *(pytest.param(16, seconds, LEASE, marks=HEAVY) for seconds in (50, 300, 1800)),
    ],
)
def test_sweeps_from_cron_after_an_outage_repeat_no_task(fleet, fault, workers, seconds, lease):
    ids = start_tasks_for_outage(fleet, workers, seconds, lease=lease)

    outage(fleet, fault, seconds)
    for _ in range(3):
        command(fleet, sweep)
        fleet.run(2)

    assert_each_ran_once(fleet, ids)


@either_fault
@either_size
def test_a_sweeper_repeats_no_task_in_two_outages(fleet, fault, workers):
    command(fleet, partial(sweeper, seconds=1))
    ids = start_tasks_for_outage(fleet, workers, 200, sweep_interval=None)

    for _ in range(2):
        outage(fleet, fault, 80)
        fleet.run(25)

    assert_each_ran_once(fleet, ids)


@either_fault
@either_size
def test_a_shared_slot_outlasts_an_outage(fleet, fault, workers):
    start_apart(fleet, workers, limits=ONE_AT_A_TIME)
    _, holder = start_task(fleet)
    for _ in range(workers):
        fleet.submit(1)
    fleet.run(10)

    outage(fleet, fault, 75)
    outage(fleet, fault, 20, only=holder)  # so that it is the last to come back
    fleet.run(LEASE)

    assert len(fleet.contexts) == 1


@either_fault
def test_a_series_of_outages_repeats_no_task(fleet, fault):
    ids = start_tasks_for_outage(fleet, 4, 450)

    for _ in range(6):
        outage(fleet, fault, 70)
        fleet.run(6)

    assert_each_ran_once(fleet, ids)


def test_frequent_progress_reports_do_not_shorten_lease_extension(fleet):
    fleet.start(threads=1)
    task_id, holder = start_task(fleet)

    def report_progress(seconds, context):
        while True:
            context.report_progress(0.5)
            context.queue.store.clock.sleep(1)

    fleet.handler = report_progress
    fleet.start(sweep_interval=2)
    fleet.submit(0)
    fleet.run(10)

    outage(fleet, "refuses", 50)
    outage(fleet, "refuses", 35, only=holder)
    fleet.run(10)

    assert not fleet.queue.get(task_id).lost_count


def test_late_tasks_expire_while_leases_are_extended(fleet):
    start_apart(fleet, 4)
    task_id, holder = start_task(fleet)
    holder.die()
    outage(fleet, "refuses", 75)
    fleet.run(15)

    late_id = fleet.submit(0, "unserved", ttl=10)
    fleet.run(13)

    assert fleet.queue.get(late_id).status is TaskStatus.EXPIRED
    assert not fleet.queue.get(task_id).lost_count


# --- dead workers


def test_peers_recover_a_task_when_its_lease_ends(fleet):
    start_apart(fleet, 2)
    task_id, holder = start_task(fleet)
    fleet.run(20)
    holder.die()

    assert seconds_of_lease_left(fleet, holder) + 2 > seconds_until_recovered(fleet, task_id)


def test_a_new_worker_recovers_a_task_at_once(fleet):
    task_id = task_of_a_dead_worker(fleet)

    fleet.start(burst=True)

    assert seconds_until_recovered(fleet, task_id) < 2


def test_a_stopped_worker_extends_no_lease_in_its_process(fleet):
    fleet.start(burst=True)
    fleet.run(5)
    task_id = task_of_a_dead_worker(fleet)

    fleet.engine.start(fleet.processes[0], "sweep", Sweeper(fleet.workers[0].queue).sweep_once)

    assert seconds_until_recovered(fleet, task_id) < 2


def test_rereading_many_batches_is_not_taken_for_an_outage(fleet):
    fleet.start(threads=1)
    task_id, holder = start_task(fleet)
    fleet.start(threads=90, lease=4, sweep_interval=5)
    for _ in range(85):
        fleet.submit(86000)
    fleet.run(10)
    holder.die()

    assert seconds_of_lease_left(fleet, holder) + 2 > seconds_until_recovered(fleet, task_id)


@either_fault
@either_size
def test_worker_death_during_outage_is_detected_within_a_lease_after_it(fleet, fault, workers):
    start_apart(fleet, workers)
    task_id, holder = start_task(fleet)
    fleet.engine.at(fleet.engine.time + 30, holder.die)

    outage(fleet, fault, 75)

    assert seconds_until_recovered(fleet, task_id) <= LEASE


def test_a_sweep_returns_to_a_parked_batch_whose_lease_it_has_extended(fleet):
    fleet.start()
    task_id, holder = start_task(fleet)
    fleet.run(340)
    fleet.start(sweep_interval=5)
    fleet.run(5)
    holder.die()

    outage(fleet, "refuses", 75)

    assert seconds_until_recovered(fleet, task_id) <= LEASE


def keep_suspending(fleet, process, seconds, every):
    for start in range(1, 12 * LEASE, every):
        fleet.engine.at(fleet.engine.time + start, partial(process.pause, seconds))


@pytest.mark.parametrize("limits", [pytest.param({}, marks=HEAVY), ONE_AT_A_TIME])
def test_a_worker_that_is_often_suspended_takes_over_from_a_dead_peer(fleet, limits):
    fleet.start(limits=limits)
    task_id, holder = start_task(fleet)
    fleet.start(limits=limits)
    fleet.run(5)
    keep_suspending(fleet, fleet.processes[1], 32, every=40)

    holder.die()

    assert seconds_until_recovered(fleet, task_id) < 5 * LEASE
    fleet.run(LEASE)
    assert len(fleet.contexts) == 2


def test_a_stalling_worker_with_the_turn_to_sweep_recovers_a_parked_batch(fleet):
    fleet.start(types=("other",))
    fleet.run(5)
    fleet.start()
    task_id, holder = start_task(fleet)
    fleet.run(340)
    fleet.start()
    keep_suspending(fleet, fleet.processes[0], 32, every=40)

    holder.die()

    assert seconds_until_recovered(fleet, task_id) < 5 * LEASE


def task_of_a_dead_worker(fleet):
    fleet.start()
    task_id, holder = start_task(fleet)
    fleet.run(25)  # a heartbeat names the task
    holder.die()
    fleet.run(LEASE)
    return task_id


def test_a_sweep_command_expires_at_once_and_recovers_within_twenty_seconds(fleet):
    task_id = task_of_a_dead_worker(fleet)
    late_id = fleet.submit(0, ttl=1)
    fleet.submit(0, "other")
    fleet.run(2)

    reports = command(fleet, sweep)
    fleet.run(1)
    assert fleet.queue.get(late_id).status is TaskStatus.EXPIRED
    assert not fleet.queue.get(task_id).lost_count
    fleet.run(19)

    [report] = reports
    assert (report.expired, report.recovered, report.backlog["other"].ready) == (1, 1, 1)


def test_a_full_sweep_reads_only_running_batches_again_after_its_wait(fleet):
    task_of_a_dead_worker(fleet)
    waiting_id = fleet.submit(0, "other")
    ended_id = fleet.queue.cancel(fleet.submit(0, "other")).id
    reports = command(fleet, lambda queue: sweeper_for_command(queue).sweep_once(full=True))
    fleet.run(10)
    requests = []
    fleet.cloud.fault = requests.append

    fleet.run(15)

    [report] = reports
    assert (report.recovered, report.backlog["other"].ready) == (1, 1)
    assert not any(each.running for each in report.backlog.values())
    assert requests
    assert not [each for each in requests if waiting_id in each.key or ended_id in each.key]


def test_a_sweep_command_does_not_wait_for_a_dead_worker_without_tasks(fleet):
    task_of_a_dead_worker(fleet)
    command(fleet, sweep)
    fleet.run(60)

    reports = command(fleet, sweep)
    fleet.run(1)

    assert reports


def test_a_sweeper_keeps_its_interval_while_it_waits_for_a_heartbeat(fleet):
    task_id = task_of_a_dead_worker(fleet)
    command(fleet, sweeper)
    late_id = fleet.submit(0, ttl=8)

    fleet.run(12)

    assert fleet.queue.get(late_id).status is TaskStatus.EXPIRED
    assert 5 < seconds_until_recovered(fleet, task_id) < 13


def test_a_stop_ends_the_wait_for_a_heartbeat(fleet):
    task_of_a_dead_worker(fleet)
    stop = fleet.bucket.clock.event()
    reports = command(fleet, lambda queue: sweeper_for_command(queue, stop).sweep_once(stop=stop))
    fleet.run(5)

    command(fleet, lambda _: stop.set())
    fleet.run(0.1)

    assert [report.recovered for report in reports] == [0]


@either_fault
def test_a_worker_that_is_cut_off_alone_loses_its_task(fleet, fault):
    start_apart(fleet, 4)
    task_id, holder = start_task(fleet, 20)

    outage(fleet, fault, LEASE + 30, only=holder)
    completed = fleet.queue.get(task_id)
    fleet.run(30)

    assert completed.output == 2
    assert fleet.queue.get(task_id) == completed
    assert fleet.contexts[0].lease_lost


# --- lease_lost


@pytest.mark.parametrize("limits", [{}, ONE_AT_A_TIME, {"limit": Limit("api", rate="5/s")}])
def test_lease_lost_is_cleared_if_the_worker_has_kept_the_task(fleet, limits):
    fleet.start(limits=limits)
    start_task(fleet)
    [context] = fleet.contexts

    outage(fleet, "refuses", 90)
    assert context.lease_lost
    fleet.run(15)

    assert not context.lease_lost


def lapsed_slot(fleet):
    """Let the lease of a task with a slot lapse. Return a peer's write that takes the slot."""
    fleet.start(limits=ONE_AT_A_TIME)
    start_task(fleet)
    outage(fleet, "refuses", 90)
    [listed] = fleet.bucket.list(keys.LIMITS)
    key = listed.key.removeprefix(keys.LIMITS).removesuffix(".json")
    limits = fleet.queue.ledger.limits
    saved = limits.read(key)
    record = limits.without_expired_holders(key, saved.record, fleet.queue.now())
    assert not record.holders
    return partial(limits.write, key, saved, record)


def test_lease_lost_stays_if_the_slot_was_taken(fleet):
    take_slot = lapsed_slot(fleet)

    assert take_slot()
    fleet.run(LEASE)

    [context] = fleet.contexts
    assert context.lease_lost


def test_peer_cannot_take_lapsed_slot_after_holder_confirms_it(fleet):
    take_slot = lapsed_slot(fleet)

    fleet.run(15)

    assert not take_slot()


PLANTED_FAULTS = [
    caught(
        "slots are taken over right after an outage",
        LimitRecords.without_expired_holders,
        with_altered("_workers.extension_end", returns(EPOCH)),
        test_a_shared_slot_outlasts_an_outage,
    ),
    caught(
        "a slot is confirmed by a read alone",
        SharedLimits.confirm_slots,
        with_altered("_ledger.limits.write", returns(True)),
        test_peer_cannot_take_lapsed_slot_after_holder_confirms_it,
    ),
    caught(
        "a worker whose lease was extended counts as recovered",
        Sweep._has_kept_its_tasks,
        returns(False),
        test_a_sweep_returns_to_a_parked_batch_whose_lease_it_has_extended,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault):
    fault.assert_fails_its_test(request)
