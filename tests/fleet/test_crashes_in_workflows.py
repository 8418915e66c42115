"""A kill between a task's result and the check of its dependents doesn't stall a workflow."""

import random
from functools import partial
from itertools import count

import pytest

from buquet import PermanentError, Queue, Sweeper, TaskStatus
from buquet.core.keys import lock_key
from buquet.sweeper import choosing
from buquet.worker.claim.chores import Chores
from buquet.worker.dependency_checks import DependencyChecks
from buquet.worker.run import crashes
from buquet.worker.run.run import Run
from tests.fleet.fleet import new_fleet
from tests.simulation.engine import Process
from tests.simulation.faults.planting import returns, skip, with_altered
from tests.support.marks import heavy
from tests.support.planted_faults import caught

STORES = ["postgres", heavy("sqlite"), heavy("aws")]
RESTART_SECONDS = 0.5
LEASE_SECONDS = SWEEP_SECONDS = 60

WRITE_IN_CASCADE = 4
"""The number of the write that follows the failure in `cascade`."""


def server_of(fleet):
    return getattr(fleet, "database", None) or getattr(fleet, "cloud", fleet.bucket)


def fail(_):
    raise PermanentError("The address doesn't exist.")


class Killer:
    """Runs a worker, and kills and replaces it as it begins certain writes.

    Args:
        write_numbers: For each worker in turn, the write before which it dies, counting from 0.
        machine: The workers' lock files, or None if each runs on its own machine.
    """

    def __init__(self, fleet, write_numbers, *, machine, burst=False):
        self.kills_left = list(write_numbers)
        self._fleet = fleet
        self._machine = machine
        self._burst = burst
        server_of(fleet).fault = self._count_write
        self._start()

    def _start(self):
        self._write_numbers = count()
        self._process, worker = self._fleet.add_worker(threads=2)
        self._process.machine = self._machine
        worker.task("fail")(fail)
        self._fleet.engine.start(self._process, "main", partial(worker.run, burst=self._burst))

    def _count_write(self, request):
        if request.process is not self._process or request.operation != "put":
            return None
        if self.kills_left[:1] != [next(self._write_numbers)]:
            return None
        del self.kills_left[0]
        self.kill()
        return "refuses"

    def kill(self):
        self._process.die()
        self._fleet.engine.at(self._fleet.engine.time + RESTART_SECONDS, self._start)


def chain(fleet):
    task_ids = []
    for _ in range(3):
        task_ids.append(fleet.submit(0, depends_on=task_ids[-1:]))
    return task_ids[-1:]


def cascade(fleet):
    """A failure cancels three tasks in a row, and then a cleanup runs."""
    task_id = fleet.submit(0, "fail")
    for _ in range(3):
        task_id = fleet.submit(0, depends_on=task_id)
    return [fleet.submit(0, depends_on=task_id, on_dependency_failure="run")]


def fan_out(fleet):
    """The worker claims some dependents while the checks of the others are still queued."""
    first = fleet.submit(0)
    return [fleet.submit(0, depends_on=first) for _ in range(6)]


def large_join(fleet):
    """The worker goes on to other tasks while the join's next check is postponed."""
    parts = [fleet.submit(0) for _ in range(10)]
    return [fleet.submit(0, depends_on=parts), *(fleet.submit(0) for _ in range(4))]


def late_dependent(fleet):
    """The worker's copy of the dependency's batch lacks the mark."""
    first = fleet.submit(1)
    task_ids = []

    def submit():
        task_ids.append(fleet.queue.submit("work", 0, depends_on=first).id)

    fleet.engine.at(fleet.engine.time + 0.8, submit)
    return task_ids


def sequence(fleet):
    """Each task of an order key has its own batch, and two in the middle are cancelled."""
    task_ids = [fleet.submit(0, order_key="key", priority=number) for number in range(5)]
    fleet.queue.cancel_many(task_ids[1:3])
    return task_ids[-1:]


def assert_finishes_after_each_kill(
    store, workflow, seconds, *, earlier_kills=(), shares_machine=True, burst=False
):
    """Run a workflow once for each of a worker's writes, with a kill before that write."""
    for number in count():
        with new_fleet(1, store) as fleet:
            task_ids = workflow(fleet)
            machine = {} if shares_machine else None
            killer = Killer(fleet, [*earlier_kills, number], machine=machine, burst=burst)
            fleet.run(2)
            has_killed = not killer.kills_left
            killer.kills_left.clear()
            end = fleet.engine.time + seconds
            while fleet.engine.time < end and not fleet.waits.keys() >= set(task_ids):
                fleet.run(0.5)

            assert fleet.waits.keys() >= set(task_ids), f"killed before write {number}"
        if not has_killed:
            assert number > 2
            return


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize(
    "workflow", [chain, cascade, fan_out, large_join, late_dependent, sequence]
)
def test_replacement_on_the_same_machine_starts_the_dependents(store, workflow):
    assert_finishes_after_each_kill(store, workflow, 3.5)


@pytest.mark.parametrize("store", STORES)
def test_burst_starts_the_dependents_of_a_killed_burst(store):
    assert_finishes_after_each_kill(store, cascade, 3.5, burst=True)


def test_dependents_start_although_the_replacement_is_killed_too():
    assert_finishes_after_each_kill("postgres", cascade, 3.5, earlier_kills=[WRITE_IN_CASCADE])


def test_dependents_start_although_the_replacement_dies_as_it_deletes_the_lock_file():
    class Machine(dict):
        def pop(self, *arguments):
            super().pop(*arguments)
            if deaths_left:
                deaths_left.pop()()

    with new_fleet(1, "postgres") as fleet:
        [last] = cascade(fleet)
        deaths_left = [Killer(fleet, [WRITE_IN_CASCADE], machine=Machine()).kill]

        fleet.run(5)

        assert not deaths_left
        assert last in fleet.waits


def test_replacement_starts_an_urgent_task_before_it_reads_all_finished_dependents():
    with new_fleet(1, "aws") as fleet:
        machine = {}
        first, _ = fleet.queue.submit_many([("work", 0), ("work", 3600)])
        dependent_ids = [fleet.submit(0, depends_on=first.id) for _ in range(100)]
        killer = Killer(fleet, [], machine=machine)
        fleet.run(60)
        assert fleet.waits.keys() >= set(dependent_ids)
        killer.kill()
        urgent_id = fleet.submit(0, priority=10)
        fleet.calls.clear()

        while urgent_id not in fleet.waits:
            fleet.run(0.05)

        assert fleet.calls["get"] < 50


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("workflow", [cascade, sequence])
def test_dependents_wait_only_for_the_lease_and_a_sweep_on_another_machine(store, workflow):
    seconds = LEASE_SECONDS + SWEEP_SECONDS + 3
    assert_finishes_after_each_kill(store, workflow, seconds, shares_machine=False)


def lose_wake_up(fleet, task_id):
    """Run a worker that dies as soon as it has stored a task's result."""
    fleet.start(types=("other",), sweep_interval=None)
    kill_after_result(fleet, fleet.processes[-1], task_id)


def kill_after_result(fleet, process, task_id):
    def die_after_result(request):
        if request.process is process and fleet.queue.get(task_id).status.is_final:
            process.die()
            return "refuses"
        return None

    server_of(fleet).fault = die_after_result
    fleet.run(2)


@pytest.mark.parametrize("lease", [LEASE_SECONDS, 30])
@pytest.mark.parametrize("peer_starts_at", [45, heavy(5), heavy(25), heavy(58)])
@pytest.mark.parametrize("killed_at", [61, 121, heavy(90), heavy(117), heavy(150), heavy(176)])
def test_a_key_continues_although_the_dead_worker_held_the_sweep_lock(
    lease, peer_starts_at, killed_at
):
    with new_fleet(1, "postgres") as fleet:
        fleet.start(types=("other",), lease=lease)
        fleet.run(peer_starts_at)
        fleet.start(lease=lease)
        fleet.run(killed_at - peer_starts_at)
        assert fleet.queue.store.get(lock_key("sweep"))
        first = fleet.submit(0, "other", order_key="key")
        second = fleet.submit(0, order_key="key")
        kill_after_result(fleet, fleet.processes[0], first)
        assert fleet.queue.get(second).is_waiting

        fleet.run(lease + SWEEP_SECONDS - 1)

        assert second in fleet.waits


def test_sweeper_checks_a_batch_again_that_it_read_just_before_the_death():
    with new_fleet(1, "postgres") as fleet:
        dependency = fleet.submit(0, "other")
        dependent = fleet.submit(0, depends_on=dependency)
        fleet.start()
        fleet.run(242)  # the fourth sweep has read the dependent
        lose_wake_up(fleet, dependency)
        assert fleet.queue.get(dependent).is_waiting

        fleet.run(LEASE_SECONDS + SWEEP_SECONDS)

        assert fleet.queue.get(dependent).status is TaskStatus.COMPLETED


def count_visits_from_cron(fleet, seconds=1):
    """Sweep in a new process, which remembers nothing, and return how many batches it read."""
    process = Process(fleet.engine, f"sweep-{fleet.engine.time}")
    sweeper = Sweeper(Queue(fleet.store_for(process), chance=random.Random(1)))
    reports = []
    fleet.engine.start(process, "main", lambda: reports.append(sweeper.sweep_once()))
    fleet.run(seconds)
    return reports[0].visited


def test_sweep_from_cron_checks_only_the_batches_that_predate_a_death():
    with new_fleet(1, "postgres") as fleet:
        dependency = fleet.submit(0, "other")
        dependent = fleet.submit(0, depends_on=dependency)
        assert count_visits_from_cron(fleet) == 1  # the dependency, which is due
        lose_wake_up(fleet, dependency)
        fleet.run(LEASE_SECONDS + 1)
        distant = fleet.submit(0, delay=86400)
        for _ in range(5):
            fleet.submit(0, depends_on=distant)

        assert count_visits_from_cron(fleet) == 1
        assert not fleet.queue.get(dependent).is_waiting


def test_checks_after_a_death_do_not_delay_a_sweeps_expiries():
    with new_fleet() as fleet:
        fleet.start(sweep_interval=None)
        fleet.run(1)
        dependency_id = fleet.submit(0, delay=3600)
        for _ in range(200):
            fleet.submit(0, depends_on=[dependency_id])
        fleet.processes[0].die()
        late_id = fleet.submit(0, "other", ttl=60)
        fleet.run(70)
        swept_at = fleet.engine.now()

        assert count_visits_from_cron(fleet, seconds=10) > 200
        late = fleet.queue.get(late_id)
        assert late.status is TaskStatus.EXPIRED
        assert 0 < (late.updated_at - swept_at).total_seconds() < 0.25


def test_sweep_checks_a_batch_from_after_the_last_heartbeat_of_a_replaced_worker():
    with new_fleet(1, "postgres") as fleet:
        fleet.start(sweep_interval=None)
        fleet.run(10)
        dependency = fleet.submit(0, "other")
        dependent = fleet.submit(0, depends_on=dependency)
        ledger = fleet.queue.ledger
        ledger.wake = skip  # as if that worker had died during a change that it doesn't record
        fleet.queue.cancel(dependency)
        fleet.processes[0].die()
        end_lease = partial(ledger.workers.end_lease, fleet.workers[0].id)
        fleet.engine.start(Process(fleet.engine, "replacement"), "main", end_lease)
        fleet.run(SWEEP_SECONDS)

        count_visits_from_cron(fleet)

        assert fleet.queue.get(dependent).status is TaskStatus.CANCELLED


def test_replacement_reads_no_unrelated_blocked_batch():
    with new_fleet(1, "postgres") as fleet:
        distant = fleet.submit(0, delay=86400)
        unrelated = fleet.queue.get(fleet.submit(0, depends_on=distant))
        [last] = cascade(fleet)
        killer = Killer(fleet, [WRITE_IN_CASCADE], machine={})
        server = server_of(fleet)
        count_write = server.fault
        keys = []
        server.fault = lambda request: keys.append(request.params["Key"]) or count_write(request)

        fleet.run(10)

        assert not killer.kills_left
        assert last in fleet.waits
        assert not [key for key in keys if unrelated.batch_id in key]


def _without_queued_checks(holdings, run):
    return holdings(run)._replace(queued_checks=())


def _without_running_checks(batch_ids, checks):
    return batch_ids(checks)[0], []


SAME_MACHINE = test_replacement_on_the_same_machine_starts_the_dependents


@pytest.mark.parametrize(
    "fault",
    [
        caught(
            "the lock file doesn't name queued checks",
            Run._holdings,
            _without_queued_checks,
            SAME_MACHINE,
            workflow=fan_out,
        ),
        caught(
            "the lock file doesn't name running checks",
            DependencyChecks.queued_and_running,
            _without_running_checks,
            SAME_MACHINE,
            workflow=cascade,
        ),
        caught(
            "a check doesn't update the lock file",
            Chores.do,
            with_altered("_context.lock_file.update", skip),
            SAME_MACHINE,
            workflow=cascade,
        ),
        caught(
            "a replacement doesn't record the checks that it inherits",
            crashes._recover_tasks,
            with_altered("lock_file.update", skip),
            test_dependents_start_although_the_replacement_dies_as_it_deletes_the_lock_file,
        ),
        caught(
            "a sweep ignores deaths",
            choosing._is_unchecked_since_a_death,
            returns(False),
            test_sweeper_checks_a_batch_again_that_it_read_just_before_the_death,
        ),
        caught(
            "a dead worker's record makes sweeps read every blocked batch",
            choosing._is_unchecked_since_a_death,
            lambda _, state, *__: bool(state.read_lapsed_workers()),
            test_sweep_from_cron_checks_only_the_batches_that_predate_a_death,
        ),
    ],
)
def test_planted_fault_is_caught(fault, request):
    fault.assert_fails_its_test(request)
