"""A crash costs no other task its deadline, whether or not a task has caused it."""

import math
from datetime import timedelta
from functools import partial
from unittest import mock

import pytest
from attrs import evolve

from buquet import Limit, TaskStatus, Worker
from buquet.worker.run import crashes as run_crashes
from buquet.worker.scheduler import crashes
from buquet.worker.scheduler.crashes import CrashWaits, HeadStart, Suspects
from tests.fleet.crashes import Cron, Supervisor, submit_suspect
from tests.fleet.fleet import new_fleet
from tests.simulation.faults.planting import returns, with_altered
from tests.support.marks import heavy
from tests.support.planted_faults import caught


@pytest.fixture(params=["aws", heavy("sqlite")])
def fleet(request):
    with new_fleet(1, request.param) as fleet:
        yield fleet


class MemoryLimitedSupervisor(Supervisor):
    """Replaces a worker that has reached its memory limit, but not one that has crashed."""

    def _run(self, worker):
        worker.settings = evolve(worker.settings, max_memory=10**15)
        worker.run()
        self._fleet.engine.at(self._fleet.engine.time + 1, self._start)

    def kill(self):
        self._process.die()


def run_until_starts(fleet, count):
    while fleet.ran_on.total() < count:
        assert fleet.engine.time < 60
        fleet.run(1)


def statuses(fleet, task_ids):
    return {fleet.queue.get(task_id).status for task_id in task_ids}


@pytest.mark.parametrize("rate", [2, heavy(15)])
@pytest.mark.parametrize("seconds", [2, 40])
def test_culprit_fails_and_all_bystanders_complete(fleet, seconds, rate):
    Supervisor(fleet)
    culprit_id = fleet.submit(seconds, "culprit")
    export_id = fleet.submit(seconds + 10)

    stream_ids = fleet.traffic(rate, 5 * seconds + 60, ttl=30)
    fleet.run(30)

    assert statuses(fleet, [culprit_id]) == {TaskStatus.FAILED}
    assert statuses(fleet, [export_id, *stream_ids]) == {TaskStatus.COMPLETED}
    # The rule for last attempts would save the export even if it ran beside the culprit again.
    assert fleet.queue.get(export_id).lost_count == 2


@pytest.mark.parametrize(("threads", "seconds"), [(8, 0.1), (1, 0.1), (1, 3)])
def test_bursts_run_other_tasks_between_crashes(fleet, threads, seconds):
    culprit_id = fleet.submit(0, "culprit")
    Cron(fleet, threads=threads)
    fleet.run(1)

    stream_ids = fleet.traffic(0.15, 300, seconds, ttl=90)
    fleet.run(60)

    assert statuses(fleet, [culprit_id]) == {TaskStatus.FAILED}
    assert statuses(fleet, stream_ids) == {TaskStatus.COMPLETED}


@pytest.mark.parametrize("count", [3, heavy(30)])
def test_replacements_run_other_tasks_between_crashes(fleet, count):
    culprit_ids = [submit_suspect(fleet, 0, task_type="culprit") for _ in range(count)]
    Supervisor(fleet, threads=1)

    stream_ids = fleet.traffic(1, 20 * count, 0.1, ttl=10)
    fleet.run(20)

    assert statuses(fleet, culprit_ids) == {TaskStatus.FAILED}
    assert statuses(fleet, stream_ids) == {TaskStatus.COMPLETED}


@pytest.mark.parametrize(
    ("count", "gap", "ttl"),
    [(2, 40, 600), (2, 50, 600), (2, 60, 600), (6, 25, None), heavy(20, 9, None)],
)
@pytest.mark.parametrize("seconds", [2, 10])
def test_export_completes_beside_several_culprits(fleet, seconds, count, gap, ttl):
    Supervisor(fleet)
    export_id = fleet.submit(60)

    culprit_ids = []
    for _ in range(count):
        culprit_ids.append(fleet.submit(seconds, "culprit", ttl=ttl))
        fleet.run(gap)
    fleet.run(120 + 3 * count * (7 + seconds))  # each retry follows a restart and a head start

    assert statuses(fleet, [export_id]) == {TaskStatus.COMPLETED}
    assert statuses(fleet, culprit_ids) == {TaskStatus.FAILED}


def test_suspect_waits_for_a_task_that_has_crashed_once(fleet):
    submit_suspect(fleet, 20, crashes=1, task_type="culprit", ttl=600)
    export_id = submit_suspect(fleet, 30, crashes=3)

    Supervisor(fleet)
    fleet.run(150)

    assert statuses(fleet, [export_id]) == {TaskStatus.COMPLETED}


def test_task_that_fits_in_memory_only_alone_completes(fleet):
    Supervisor(fleet)
    large_id = fleet.submit(100, "hungry")

    small_ids = fleet.traffic(0.4, 120, 1, task_type="hungry")
    fleet.run(120)

    assert fleet.queue.get(large_id).lost_count == 3
    assert statuses(fleet, [large_id, *small_ids]) == {TaskStatus.COMPLETED}


@pytest.mark.usefixtures("small_table")
@pytest.mark.parametrize("limits", [None, {"limit": Limit("api", concurrency=6)}], ids=str)
def test_only_tasks_with_deadlines_start_beside_a_last_attempt(fleet, limits):
    suspect_id = submit_suspect(fleet, 90, crashes=3)
    with mock.patch("buquet.worker.run.pool.logger") as logger:
        Supervisor(fleet, limits=limits)
        fleet.run(8)

    held_ids = [fleet.submit(0, priority=1) for _ in range(100)]
    held_ids.append(submit_suspect(fleet, 0, crashes=1))
    held, urgent = fleet.queue.submit_many([("work", 0), ("work", 0, {"ttl": 15})])
    urgent_ids = [urgent.id, submit_suspect(fleet, 0, crashes=1, ttl=15)]
    urgent_ids += fleet.traffic(1, 20, ttl=15)
    fleet.run(5)
    reads_before = fleet.workers[-1]._run.dispatcher.reads
    fleet.run(30)

    assert "tasks without a deadline wait" in logger.warning.call_args.args[0]
    assert fleet.waits.keys() == {suspect_id, *urgent_ids}
    assert fleet.workers[-1]._run.dispatcher.reads - reads_before <= 12
    fleet.run(45)
    assert statuses(fleet, [suspect_id, held.id, *held_ids]) == {TaskStatus.COMPLETED}


@pytest.mark.parametrize("crash_after", [15, 100])
def test_wait_for_a_last_attempt_ends_a_minute_after_its_earliest_crash(fleet, crash_after):
    supervisor = Supervisor(fleet)
    export_id = fleet.submit(3600, timeout_seconds=7200)
    for attempt, seconds in enumerate([crash_after + 30, crash_after, crash_after + 60], start=1):
        while fleet.ran_on.total() < attempt:
            fleet.run(1)
        fleet.run(seconds)
        supervisor.kill()
    while fleet.ran_on.total() < 4:
        fleet.run(1)

    reset_id = fleet.submit(0)
    fleet.run(crash_after + 70)

    assert crash_after + 55 < fleet.waits.get(reset_id, math.inf) < crash_after + 70
    assert statuses(fleet, [export_id]) == {TaskStatus.RUNNING}


def test_deadline_in_a_batch_with_several_limit_keys_is_met_beside_a_last_attempt(fleet):
    submit_suspect(fleet, 90, crashes=3)
    Supervisor(fleet, limits={"limit": Limit("api", concurrency=2, per=str)})
    fleet.run(15)

    _, urgent = fleet.queue.submit_many([("work", 1), ("work", 2, {"ttl": 10})])
    fleet.run(10)

    assert urgent.id in fleet.waits


def test_suspect_that_needs_a_whole_run_gets_the_next_one(fleet):
    suspect_id = submit_suspect(fleet, 17)

    for _ in range(2):
        process, worker = fleet.add_worker(grace=0)
        fleet.engine.start(process, "main", partial(worker.run, max_time=20))
        fleet.run(30)

    assert statuses(fleet, [suspect_id]) == {TaskStatus.COMPLETED}


def test_last_attempt_waits_for_a_long_task_for_only_a_minute(fleet):
    fleet.submit(3600)
    suspect_id = submit_suspect(fleet, 1, crashes=3)
    Supervisor(fleet)

    stream_ids = fleet.traffic(1, 60)
    fleet.run(15)

    assert fleet.waits[suspect_id] > 60
    assert statuses(fleet, [suspect_id, *stream_ids]) == {TaskStatus.COMPLETED}


def test_tasks_start_again_when_a_waiting_last_attempt_is_cancelled(fleet):
    fleet.submit(3600)
    suspect_id = submit_suspect(fleet, 1, crashes=3)
    Supervisor(fleet)
    fleet.run(10)
    other_id = fleet.submit(0)
    fleet.run(10)
    assert other_id not in fleet.waits

    fleet.queue.cancel(suspect_id)
    fleet.run(10)

    assert other_id in fleet.waits


@pytest.mark.parametrize("ttl", [3, 30])
def test_suspect_does_not_wait_beyond_its_deadline(fleet, ttl):
    submit_suspect(fleet, 3600, crashes=1)
    suspect_id = submit_suspect(fleet, 1, crashes=3, ttl=ttl)

    Supervisor(fleet)
    fleet.run(35)

    assert statuses(fleet, [suspect_id]) == {TaskStatus.COMPLETED}


@pytest.mark.parametrize("crashes", [1, 2, 3])
def test_burst_runs_a_crashed_task_that_is_its_only_task_without_delay(fleet, crashes):
    task_id = submit_suspect(fleet, 0, crashes)

    Cron(fleet)
    fleet.run(2)

    assert statuses(fleet, [task_id]) == {TaskStatus.COMPLETED}


@pytest.mark.parametrize(
    "settings",
    [{"max_tasks": 3}, {"max_time": timedelta(seconds=4)}, {}],
    ids=str,
)
def test_suspect_runs_during_a_long_backlog_even_in_a_short_run(fleet, settings):
    suspect_id = submit_suspect(fleet, 0)
    fleet.submit_batch([1] * 100, ttl=86400)
    process, worker = fleet.add_worker(threads=1)
    worker.settings = evolve(worker.settings, **settings)

    fleet.engine.start(process, "main", worker.run)
    fleet.run(70)

    assert statuses(fleet, [suspect_id]) == {TaskStatus.COMPLETED}


def test_worker_with_a_memory_limit_runs_other_tasks_before_a_culprit(fleet):
    submit_suspect(fleet, 0, task_type="culprit")
    other_ids = [fleet.submit(0.1, ttl=50) for _ in range(5)]

    MemoryLimitedSupervisor(fleet, threads=1)
    fleet.run(10)

    assert statuses(fleet, other_ids) == {TaskStatus.COMPLETED}


def test_suspect_runs_although_each_worker_reaches_its_memory_limit_early(fleet):
    suspect_id = submit_suspect(fleet, 0)
    backlog_ids = fleet.submit_batch([2] * 100) + fleet.submit_batch([2] * 100)

    with mock.patch(
        "buquet.worker.lifetime.memory.MemoryLimit.describe_excess", return_value="too much"
    ):
        MemoryLimitedSupervisor(fleet, threads=1)
        fleet.run(330)

    assert len(fleet.workers) > 50
    assert TaskStatus.PENDING in statuses(fleet, backlog_ids)
    assert statuses(fleet, [suspect_id]) == {TaskStatus.COMPLETED}


@pytest.mark.parametrize("limits", [None, {"limit": Limit("api", concurrency=6)}], ids=str)
@pytest.mark.parametrize("size", [1, 3])
def test_long_suspect_holds_back_only_other_suspects_and_they_wait_quietly(fleet, size, limits):
    export_ids = [each for _ in range(3 // size) for each in fleet.submit_batch([100] * size)]
    Supervisor(fleet, limits=limits).kill_repeatedly(2)

    stream_ids = fleet.traffic(1, 20, ttl=15)
    fleet.run(20)
    reads_before = fleet.workers[-1]._run.dispatcher.reads
    fleet.run(50)

    assert statuses(fleet, stream_ids) == {TaskStatus.COMPLETED}
    assert sum(fleet.queue.get(each).status is TaskStatus.RUNNING for each in export_ids) == 1
    assert fleet.workers[-1]._run.dispatcher.reads - reads_before <= 25
    fleet.run(240)
    assert statuses(fleet, export_ids) == {TaskStatus.COMPLETED}


def test_a_row_of_suspects_leaves_time_for_other_tasks(fleet):
    suspect_ids = [fleet.submit(4) for _ in range(8)]
    supervisor = Supervisor(fleet)
    for count in (1, 2):
        run_until_starts(fleet, 8 * count)
        supervisor.kill()

    stream_ids = fleet.traffic(5, 60, ttl=15)
    fleet.run(20)

    assert [fleet.queue.get(each).lost_count for each in suspect_ids] == [2] * 8
    assert statuses(fleet, suspect_ids + stream_ids) == {TaskStatus.COMPLETED}


def test_burst_waits_for_all_suspects(fleet):
    suspect_ids = [fleet.submit(6) for _ in range(3)]
    machine = {}

    for attempt in (1, 2, 3):
        process, worker = fleet.add_worker()
        process.machine = machine
        fleet.engine.start(process, "main", partial(worker.run, burst=True))
        if attempt < 3:
            run_until_starts(fleet, 3 * attempt)
            process.die()
    fleet.run(60)

    assert [fleet.queue.get(each).lost_count for each in suspect_ids] == [2] * 3
    assert statuses(fleet, suspect_ids) == {TaskStatus.COMPLETED}


def test_task_runs_alone_with_a_warning_after_four_crashes(fleet):
    export_id = fleet.submit(60, max_retries=9)

    with mock.patch("buquet.worker.run.pool.logger") as logger:
        Supervisor(fleet).kill_repeatedly(4)
        fleet.run(20)
    other_id = fleet.submit(0)
    fleet.run(70)

    warnings = [call.args[0] % call.args[1:] for call in logger.warning.call_args_list]
    assert ["starts no other task" in text for text in warnings] == [False, False, True]
    assert all(export_id in text for text in warnings)
    assert fleet.queue.get(other_id).started_at >= fleet.queue.get(export_id).ended_at


@pytest.mark.usefixtures("small_table")
@pytest.mark.parametrize("limits", [None, {"limit": Limit("api", concurrency=8)}], ids=str)
@pytest.mark.parametrize("size", [1, 50])
def test_recovered_tasks_go_before_a_long_backlog(fleet, size, limits):
    Worker(fleet.queue).task("work", **limits or {})(fleet.handle)
    for _ in range(300 // size):
        fleet.queue.submit_many([("work", 600)] * size)
    supervisor = Supervisor(fleet, limits=limits)
    fleet.run(5)
    lost_ids = set(fleet.waits)
    fleet.waits.clear()

    supervisor.kill()
    fleet.run(2 + 5)

    assert len(lost_ids) == 8
    assert fleet.waits.keys() == lost_ids


@pytest.mark.parametrize("limits", [None, {"limit": Limit("api", concurrency=8)}], ids=str)
@pytest.mark.parametrize(("count", "size"), [(20, 1), (3, 50), (1500, 1)])
def test_burst_runs_recovered_tasks_before_a_backlog_without_deadlines(fleet, count, size, limits):
    Worker(fleet.queue).task("work", **limits or {})(fleet.handle)
    for _ in range(count):
        fleet.queue.submit_many([("work", 600)] * size)
    cron = Cron(fleet, limits=limits)
    fleet.run(5)
    lost_ids = set(fleet.waits)
    fleet.waits.clear()

    cron.kill()
    fleet.run(60)

    assert len(lost_ids) == 8
    assert fleet.waits.keys() == lost_ids


@pytest.mark.parametrize(
    "fault",
    [
        caught(
            "a suspect stops its worker",
            (crashes, "HOLD_SECONDS"),
            3600,
            test_long_suspect_holds_back_only_other_suspects_and_they_wait_quietly,
        ),
        caught(
            "suspects run together",
            Suspects.seconds_to_wait,
            returns(0),
            test_culprit_fails_and_all_bystanders_complete,
            seconds=40,
        ),
        caught(
            "one suspect follows another immediately",
            Suspects.end,
            with_altered("_load.monotonic", 0),
            test_a_row_of_suspects_leaves_time_for_other_tasks,
        ),
        caught(
            "other tasks get no head start",
            (crashes, "HEAD_START_SECONDS"),
            0,
            test_bursts_run_other_tasks_between_crashes,
        ),
        caught(
            "a suspect waits for the head start of one short run after another",
            (crashes, "MAX_WAIT_ACROSS_RUNS_SECONDS"),
            3600,
            test_suspect_runs_although_each_worker_reaches_its_memory_limit_early,
        ),
        caught(
            "a burst gives no head start after one crash",
            CrashWaits.hold_recovered_tasks,
            returns(None),
            test_bursts_run_other_tasks_between_crashes,
            threads=1,
        ),
        caught(
            "the head start ends before the tasks with deadlines have run",
            HeadStart.deadline_task_ran,
            returns(None),
            test_bursts_run_other_tasks_between_crashes,
            seconds=3,
        ),
        caught(
            "a suspect starts beside a task that has crashed once",
            (crashes, "ONE_CRASH_RECHECK_SECONDS"),
            0,
            test_suspect_waits_for_a_task_that_has_crashed_once,
        ),
        caught(
            "a last attempt starts beside running tasks",
            (crashes, "LONG_TASK_SECONDS"),
            0,
            test_task_that_fits_in_memory_only_alone_completes,
        ),
        caught(
            "tasks without a deadline start beside a last attempt",
            Suspects.begin,
            lambda begin, suspects, task: begin(suspects, evolve(task, max_retries=100)),
            test_task_that_fits_in_memory_only_alone_completes,
        ),
        caught(
            "tasks without a deadline wait for all of a last attempt",
            (crashes, "LAST_ATTEMPT_MARGIN_SECONDS"),
            math.inf,
            test_wait_for_a_last_attempt_ends_a_minute_after_its_earliest_crash,
        ),
        caught(
            "the wait for a last attempt ignores when it crashed before",
            crashes._shortest_crashed_attempt,
            returns(0),
            test_wait_for_a_last_attempt_ends_a_minute_after_its_earliest_crash,
        ),
        caught(
            "a replacement doesn't wait for the retry delay",
            (run_crashes, "MAX_RETRY_WAIT_SECONDS"),
            0,
            test_recovered_tasks_go_before_a_long_backlog,
        ),
    ],
)
def test_planted_fault_is_caught(fault, request):
    with new_fleet(1, "aws") as fleet:
        fault.assert_fails_its_test(request, fleet=fleet)
