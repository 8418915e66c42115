"""A crash costs no other task its deadline, whether or not a task has caused it."""

from functools import partial
from unittest import mock

import pytest

from buquet import Limit, TaskStatus, Worker
from buquet.testing import Crash
from tests.fleet.fleet import new_fleet
from tests.simulation.engine import current
from tests.simulation.faults.planting import returns
from tests.support.marks import heavy
from tests.support.planted_faults import caught

SUSPECTS = "worker.scheduler.limits.suspects"


@pytest.fixture(params=["aws", heavy("sqlite")])
def fleet(request):
    with new_fleet(1, request.param) as fleet:
        yield fleet


class Supervisor:
    """Replaces its worker two seconds after a crash, on the same machine."""

    def __init__(self, fleet, **options):
        self._fleet = fleet
        self._options = options
        self._machine = {}
        self._start()

    def _start(self):
        self._process, worker = self._fleet.add_worker(**self._options)
        self._process.machine = self._machine
        worker.task("culprit")(self._crash_after)
        self._fleet.engine.start(self._process, "main", worker.run)

    def _crash_after(self, seconds):
        self._fleet.bucket.clock.sleep(seconds)
        assert current().process is self._process
        self.kill()
        raise Crash

    def kill(self):
        self._process.die()
        self._fleet.engine.at(self._fleet.engine.time + 2, self._start)

    def kill_repeatedly(self, times):
        for _ in range(times):
            self._fleet.run(15)
            self.kill()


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
    for crashes in (1, 2):
        run_until_starts(fleet, 8 * crashes)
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


@pytest.mark.parametrize(
    "fault",
    [
        caught(
            "a suspect stops its worker",
            f"{SUSPECTS}.HOLD_SECONDS",
            3600,
            test_long_suspect_holds_back_only_other_suspects_and_they_wait_quietly,
        ),
        caught(
            "suspects run together",
            f"{SUSPECTS}.Suspects.seconds_to_wait",
            returns(0),
            test_culprit_fails_and_all_bystanders_complete,
            seconds=40,
        ),
        caught(
            "one suspect follows another immediately",
            f"{SUSPECTS}.Suspects.end",
            lambda end, suspects, task, _now: end(suspects, task, 0),
            test_a_row_of_suspects_leaves_time_for_other_tasks,
        ),
        caught(
            "a replacement doesn't wait for the retry delay",
            "worker.run.crashes.MAX_RETRY_WAIT_SECONDS",
            0,
            test_recovered_tasks_go_before_a_long_backlog,
        ),
    ],
)
def test_planted_fault_is_caught(fault, request):
    with new_fleet(1, "aws") as fleet:
        fault.assert_fails_its_test(request, fleet=fleet)
