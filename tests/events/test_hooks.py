"""Hooks run after the write and outside of locks; whatever they raise harms nothing."""

import asyncio
import threading
from collections.abc import Callable
from contextvars import copy_context
from typing import Any

import pytest

from buquet import Registry, Sweeper, Task, Worker, connect
from buquet.clock import SystemClock
from buquet.concurrency.fan_out import act_on_each
from buquet.errors import TaskTimeout
from buquet.events.hooks import HookRunner
from buquet.testing import FakeClock
from tests.support.helpers import World

RAISED = [ValueError, SystemExit, asyncio.CancelledError, GeneratorExit]


def _raiser(error: type[BaseException]) -> Callable[..., None]:
    def failing(*_: Any) -> None:
        raise error("no")

    return failing


@pytest.mark.parametrize("error", RAISED)
def test_failing_hook_is_logged_and_other_hooks_still_run(
    error: type[BaseException], caplog: pytest.LogCaptureFixture
) -> None:
    world = World()
    queue = world.queue()
    called: list[str] = []
    queue.on_expired(_raiser(error))
    queue.on_expired(lambda task: called.append(task.id))
    task = queue.submit("ok", 1)

    assert queue.mark_expired(task.id).status == "expired"

    assert called == [task.id]
    assert f"failing failed on task {task.id}" in caplog.text


def test_a_hook_runs_outside_of_the_write_and_its_locks() -> None:
    world = World()
    queue = world.queue()
    seen: list[str] = []
    queue.on_expired(lambda task: seen.append(queue.get(task.id).status))
    queue.on_expired(lambda task: seen.append(_in_thread(lambda: queue.get(task.id).status)))
    task = queue.submit("ok", 1)

    queue.mark_expired(task.id)

    assert seen == ["expired", "expired"]


@pytest.mark.parametrize("submit", ["submit", "submit_many", "submit_stream"])
def test_hooks_run_for_a_task_that_a_unique_submit_has_found_expired(submit: str) -> None:
    world = World()
    queue = world.queue()
    called: list[str] = []
    queue.on_expired(lambda task: called.append(task.id))
    task = queue.submit("ok", unique="key", ttl_seconds=60)
    world.clock.advance(minutes=2)

    if submit == "submit":
        queue.submit("ok", unique="key")
    else:
        assert len(list(getattr(queue, submit)([("ok", None)], unique="key"))) == 1

    assert called == [task.id]


def test_hooks_of_a_commit_wait_for_run_pending() -> None:
    world = World()
    queue = world.queue()
    called: list[str] = []
    queue.on_expired(lambda task: called.append(task.id))
    task = queue.submit("ok", 1, ttl_seconds=60)
    world.clock.advance(minutes=2)

    queue.ledger.change(task.batch_id, lambda batch, _: batch)

    assert called == []
    queue.hooks.run_pending()
    assert called == [task.id]


def test_task_timeout_and_main_thread_interrupt_propagate_from_hook(
    caplog: pytest.LogCaptureFixture,
) -> None:
    hooks = HookRunner(SystemClock())

    with pytest.raises(KeyboardInterrupt):
        hooks.call_and_log_errors(_raiser(KeyboardInterrupt))
    with pytest.raises(TaskTimeout):
        hooks.call_and_log_errors(_raiser(TaskTimeout))
    assert (
        _in_thread(lambda: hooks.call_and_log_errors(_raiser(KeyboardInterrupt)) or "went on")
        == "went on"
    )
    assert caplog.text.count("failing failed") == 3


def test_a_hook_that_is_interrupted_leaves_the_calls_after_it_pending() -> None:
    world = World()
    task = world.queue().submit("ok", 1)
    hooks = HookRunner(SystemClock())
    called: list[Task] = []
    hooks.call_later(hooks.calls_of([_raiser(KeyboardInterrupt), called.append], task))

    with pytest.raises(KeyboardInterrupt):
        hooks.run_pending()
    hooks.run_pending()

    assert called == [task]


def _in_thread(act: Callable[[], Any]) -> Any:
    found: list[Any] = []
    thread = threading.Thread(target=lambda: found.append(act()))
    thread.start()
    thread.join(30)
    return found[0] if found else "the thread hangs or died"


@pytest.mark.parametrize("immediate", [False, True, "eager"])
def test_cancel_calls_queue_and_registry_hooks_for_task_and_dependent(immediate):
    queue, tasks, told = connect("memory:", immediate=immediate), Registry(), []
    job = tasks.task("job")(lambda: None)
    Worker(queue, tasks)
    queue.on_cancelled(lambda task: told.append(("queue", task.id)))
    tasks.on_cancelled(lambda task: told.append(("registry", task.id)))
    queue.pause()
    first = job.submit()
    second = job.using(depends_on=first).submit()

    queue.cancel(first.id)

    assert told == [(who, task.id) for task in (first, second) for who in ("queue", "registry")]


def test_starting_worker_calls_hooks_for_runs_of_changed_schedule():
    queue, told = connect("memory:", clock=FakeClock()), []

    def deploy(every):
        tasks = Registry()
        tasks.periodic(every=every)(tasks.task("job")(lambda: None))
        tasks.on_cancelled(lambda task: told.append((every, task.id)))
        worker = Worker(queue, tasks, check=False)
        worker.on_startup(lambda: told.append((every, "up")))
        queue.intake.handlers.maps[1:] = [tasks.handlers]  # as in a new process
        worker.run(burst=True)

    deploy(120)
    [planned] = queue.list("pending")
    deploy(3600)

    assert told == [(120, "up"), (3600, planned.id), (3600, "up")]


class LateTasks:
    """A queue with tasks past their deadline, whose hook notes the thread of each call."""

    def __init__(self, count=4):
        clock = FakeClock()
        self.queue = connect("memory:", clock=clock)
        self.calls = [("job", None, {"unique": str(number)}) for number in range(count)]
        self.tasks = self.queue.submit_many(self.calls, ttl=60)
        self.ids = [task.id for task in self.tasks]
        self.threads = []
        self.queue.on_expired(lambda task: self.threads.append(threading.current_thread()))
        clock.advance(minutes=2)

    def expire_outside_block(self, task):
        self.queue.ledger.change(task.batch_id, lambda batch, _: batch)

    def submit_in_other_thread(self):
        assert _in_thread(lambda: self.queue.submit("other").task_type) == "other"


BULK_CALLS = {
    "cancel_many": lambda late: late.queue.cancel_many(late.ids),
    "cancel_by_type": lambda late: late.queue.cancel_by_type("job"),
    "change_many": lambda late: late.queue.change_many("expire", late.ids),
    "submit_many": lambda late: late.queue.submit_many(late.calls),
    "submit_stream": lambda late: list(late.queue.submit_stream(late.calls)),
    "sweep": lambda late: Sweeper(late.queue).sweep_once(),
}


@pytest.mark.parametrize("name", BULK_CALLS)
def test_another_threads_submit_runs_none_of_a_callers_hooks(name):
    late = LateTasks()

    def submit_after_expiry(commit):
        if any(revision.event == "expired" for _, revision in commit.revisions):
            late.submit_in_other_thread()

    late.queue.ledger.observers.append(submit_after_expiry)

    BULK_CALLS[name](late)

    assert late.threads == [threading.current_thread()] * 4


def test_a_stream_that_is_closed_early_runs_the_hooks_of_what_it_has_written_ahead():
    late = LateTasks(count=2)
    has_begun, is_suspended = threading.Event(), threading.Event()

    def hold_second_write(commit):
        if commit.new.id == late.tasks[1].batch_id:
            has_begun.set()
            is_suspended.wait(30)

    late.queue.ledger.observers.insert(0, hold_second_write)
    stream = late.queue.submit_stream(late.calls)
    next(stream)
    assert has_begun.wait(30)
    assert len(late.threads) == 1

    is_suspended.set()
    stream.close()

    assert late.threads == [threading.current_thread()] * 2


def test_running_pending_on_exit_runs_hooks_of_helper_threads():
    late = LateTasks()
    other_queue = connect("memory:")

    with late.queue.hooks.running_pending_on_exit():
        with other_queue.hooks.running_pending_on_exit():
            context = copy_context()
            _in_thread(lambda: context.run(late.expire_outside_block, late.tasks[0]))
            list(act_on_each(late.queue.submit_many, [[it] for it in late.calls[1:]], name="test"))
        late.submit_in_other_thread()
        assert late.threads == []

    assert late.threads == [threading.current_thread()] * 4


def test_the_next_call_runs_the_hooks_of_writes_outside_a_block_or_after_its_end():
    late = LateTasks()
    with late.queue.hooks.running_pending_on_exit():
        abandoned_context = copy_context()
    abandoned_context.run(late.expire_outside_block, late.tasks[0])
    late.expire_outside_block(late.tasks[1])

    late.queue.submit("other")

    assert len(late.threads) == 2


def test_the_next_call_runs_the_hooks_that_ctrl_c_has_cut_off():
    queue, told = connect("memory:"), []
    queue.on_cancelled(_raiser(KeyboardInterrupt))
    queue.on_cancelled(told.append)
    with pytest.raises(KeyboardInterrupt):
        queue.cancel(queue.submit("job").id)

    queue.submit("other")

    assert len(told) == 1


def test_a_hook_that_submits_does_not_run_the_next_hook_inside_itself():
    queue, steps = connect("memory:"), []

    @queue.on_cancelled
    def notify(task):
        steps.append("begin")
        queue.submit("notice")
        steps.append("end")

    queue.submit_many([("job", None)] * 3)
    queue.cancel_by_type("job")

    assert steps == ["begin", "end"] * 3


@pytest.mark.parametrize("immediate", [False, True])
def test_a_drain_does_not_take_over_the_hooks_of_another_thread(immediate):
    queue, threads = connect("memory:", immediate=immediate), []
    worker = Worker(queue)
    queue.on_cancelled(lambda task: threads.append(threading.current_thread()))

    def cancel():
        queue.cancel(delayed.id)
        threads.append(threading.current_thread())

    worker.task("job")(lambda _: _in_thread(cancel))
    delayed = queue.submit("job", delay=3600)
    queue.submit("job")
    worker.drain()

    first, second = threads
    assert first is second
