"""What buquet offers to the tests of its users."""

import subprocess
import sys
from datetime import timedelta
from typing import Any

import pytest

from buquet import ConfigurationError, Queue, Registry, TaskStatus, Worker, connect
from buquet.testing import FakeClock, assert_submitted
from tests.support.helpers import World

pytest_plugins = ["pytester"]


def test_the_plugin_gives_an_empty_queue_whose_clock_the_test_moves(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytester.makepyfile(
        """
        from buquet import TaskStatus, Worker

        def test_expiry(buquet_queue, buquet_clock):
            task = buquet_queue.submit("greet", ttl_seconds=60)
            buquet_clock.advance(minutes=1)
            worker = Worker(buquet_queue)
            worker.task("greet")(print)
            worker.drain()
            assert buquet_queue.get(task.id).status is TaskStatus.EXPIRED

        def test_isolation(buquet_queue):
            assert not list(buquet_queue.list())
        """
    )
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")

    result = pytester.runpytest_inprocess("-p", "buquet.testing.plugin")

    result.assert_outcomes(passed=2)


def test_a_test_that_waits_for_a_task_which_nobody_runs_fails_and_says_what_to_do(
    buquet_queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("buquet.testing.clock.MAX_REAL_WAIT_SECONDS", 0.01)
    task = buquet_queue.submit("greet")

    with pytest.raises(TimeoutError, match="run the tasks first"):
        buquet_queue.wait(task.id, timeout=60)


@pytest.mark.long
def test_the_plugin_does_not_slow_down_test_runs_that_do_not_use_it() -> None:
    code = "import sys, buquet.testing.plugin; print('boto3' in sys.modules, 'rich' in sys.modules)"
    told = subprocess.check_output([sys.executable, "-c", code], text=True)

    assert told.split() == ["False", "False"]


def test_draining_waits_for_retries_without_taking_time(buquet_queue: Queue) -> None:
    worker = Worker(buquet_queue)
    attempts: list[Any] = []

    @worker.task("flaky")
    def flaky(input: Any, context: Any) -> str:
        attempts.append(input)
        if context.attempt < 3:
            raise ValueError("not yet")
        return "done"

    task = buquet_queue.submit("flaky", 1)
    report = worker.drain(retries=True)

    assert buquet_queue.get(task.id).result() == "done"
    assert (report.left, report.done["retried"], report.done["completed"]) == (0, 2, 1)


def test_draining_with_retries_ends_when_another_process_has_cancelled_the_task() -> None:
    world = World()
    queue = world.queue()
    worker = Worker(queue, check=False)
    worker.task("broken")(int)
    task = queue.submit("broken", "x")
    worker.on_retry(lambda task: world.queue(seed=2).cancel(task.id))

    report = worker.drain(retries=True)

    assert (report.left, queue.get(task.id).status) == (0, TaskStatus.CANCELLED)


def test_a_worker_that_runs_on_does_not_remember_each_task_that_it_has_retried() -> None:
    world = World()
    queue = world.queue()
    worker = Worker(queue, check=False)
    worker.task("broken")(int)
    worker.on_retry(lambda _: worker.stop())
    queue.submit("broken", "x")

    report = worker.run()

    assert (report.left, report.done["retried"]) == (0, 1)


def test_draining_raises_the_error_of_a_handler_if_asked_to(buquet_queue: Queue) -> None:
    worker = Worker(buquet_queue)

    @worker.task("broken", max_retries=1)
    def broken(input: Any) -> None:
        raise KeyError(input)

    buquet_queue.submit("broken", "a")
    with pytest.raises(KeyError, match="a"):
        worker.drain(raise_errors=True)
    second = buquet_queue.submit("broken", "b")
    with pytest.raises(KeyError, match="b"):
        worker.drain(raise_errors=True, retries=True)
    assert buquet_queue.get(second.id).status is TaskStatus.FAILED


def test_in_immediate_mode_a_submit_returns_the_task_as_it_has_ended() -> None:
    clock = FakeClock()
    tasks = Registry()

    @tasks.task
    def double(number: int) -> int:
        return 2 * number

    @tasks.task
    def chain(number: int) -> None:
        double.submit(number)

    with connect("memory:", immediate=True, clock=clock) as queue:
        tasks.bind(queue)
        with pytest.raises(ConfigurationError, match="Worker"):
            double.submit(1)
        Worker(queue, tasks)

        assert double.submit(2).result() == 4
        assert [task.result() for task in double.submit_many([{"number": 3}])] == [6]
        later = double.using(delay=timedelta(minutes=1), ttl_seconds=5).submit(4)
        assert later.status is TaskStatus.PENDING
        chain.submit(5)
        assert assert_submitted(queue, double, {"number": 5}).result() == 10

        clock.advance(minutes=2)
        double.submit(0)
        assert queue.get(later.id).status is TaskStatus.EXPIRED


def test_in_immediate_mode_each_way_to_submit_runs_the_task() -> None:
    with connect("memory:", immediate=True) as queue:
        Worker(queue).task("any")(lambda input: input)
        with queue.batching():
            found = [queue.submit("any", 1), *queue.submit_stream([("any", 2)])]
        key: Any = {"idempotency_key": "key"}
        again = [queue.submit("any", 3, **key) for _ in range(2)]

    assert [task.result() for task in (*found, *again)] == [1, 2, 3, 3]
    assert [task.is_duplicate for task in again] == [False, True]


def test_in_immediate_mode_a_task_may_submit_one_for_another_worker() -> None:
    with connect("memory:", immediate=True) as queue:
        Worker(queue).task("first")(lambda input: input)
        Worker(queue).task("second")(lambda input: queue.submit("first", input).id)

        assert queue.get(queue.submit("second", 5).result()).result() == 5


def test_in_immediate_mode_an_input_that_is_not_json_is_refused_as_ever() -> None:
    with connect("memory:", immediate=True) as queue:
        Worker(queue).task("any")(print)
        with pytest.raises(TypeError, match="input is of type set"):
            queue.submit("any", {1})


def test_what_was_submitted_can_be_asserted(buquet_queue: Queue, buquet_clock: FakeClock) -> None:
    buquet_queue.submit("email", {"to": "ann", "subject": "Hi"})
    buquet_clock.advance(seconds=1)
    last = buquet_queue.submit("email", {"to": "ann", "subject": "Bye"})

    assert assert_submitted(buquet_queue, "email", {"to": "ann"}).id == last.id
    assert assert_submitted(buquet_queue, "email").id == last.id
    with pytest.raises(AssertionError, match=r"with the input \{'to': 'bob'\}(.|\n)*email \{'to'"):
        assert_submitted(buquet_queue, "email", {"to": "bob"})


def test_a_function_that_submits_to_another_queue_is_named(buquet_queue: Queue) -> None:
    tasks = Registry()
    greet = tasks.task("greet")(lambda: None)
    tasks.bind(connect("memory:"))
    greet.submit()

    with pytest.raises(AssertionError, match=r"not bound to this queue: call bind\(queue\)"):
        assert_submitted(buquet_queue, greet)


def test_the_clock_moves_by_seconds_by_a_timedelta_or_by_its_keywords() -> None:
    clock = FakeClock()

    clock.advance(1)
    clock.advance(timedelta(minutes=1))
    clock.advance(hours=1)

    assert clock.monotonic() - FakeClock().monotonic() == 3661
