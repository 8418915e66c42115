"""What a handler reports of its progress, and who gets to know it."""

import threading
from collections import Counter
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

from buquet import InvalidOptions, InvalidPayload, PermanentError, Progress, TaskNotFound, Worker
from buquet.core.keys import CONTROL, minute_of
from buquet.core.records import Ended
from buquet.store.abilities import Abilities, HasAbilities
from buquet.testing import FaultyStore
from buquet.testing.clock import START
from buquet.worker.execute.context import MAX_PROGRESS_TEXT_CHARS
from tests.support.helpers import World, wait_until, work


def run(world: World, handler: Callable[[Any, Worker], Any], **options: Any) -> str:
    """Run one task whose handler gets its context and its worker; return its id."""
    task = world.queue().submit("job", 1, **options)
    worker = Worker(world.queue(seed=2), check=False)
    worker.task("job")(lambda input, context: handler(context, worker))
    worker.drain()
    return task.id


def beat(worker: Worker) -> None:
    assert worker._run is not None
    worker._run.heartbeat.beat()


def test_the_next_heartbeat_tells_others_of_the_progress(world: World) -> None:
    seen: list[Progress | None] = []

    def handler(context: Any, worker: Worker) -> None:
        look = lambda: seen.append(world.queue(seed=3).progress(context.task.id))  # noqa: E731 -- short
        look()
        context.report_progress(0.25, "rows 250 of 1000")
        context.report_progress(0.4, "rows 400 of 1000")
        look()
        beat(worker)
        look()

    begun = world.clock.now()
    task_id = run(world, handler)

    assert seen == [None, None, Progress(0.4, "rows 400 of 1000", begun)]
    assert world.queue().progress(task_id) is None


def test_reporting_costs_no_request(world: World) -> None:
    store = FaultyStore(world.store)
    world.queue().submit("job", 1)
    worker = Worker(world.queue(store, seed=2), check=False)
    spent: list[int] = []

    @worker.task("job")
    def handler(input: Any, context: Any) -> None:
        before = len(store.calls)
        for number in range(1000):
            context.report_progress(number / 1000)
        spent.append(len(store.calls) - before)

    worker.drain()

    assert spent == [0]


@pytest.mark.parametrize(
    "fraction", [-0.01, 1.01, float("nan"), float("inf"), "0.5", None, True], ids=repr
)
def test_a_fraction_out_of_range_is_refused(world: World, fraction: Any) -> None:
    refused: list[str] = []

    def handler(context: Any, worker: Worker) -> None:
        with pytest.raises(InvalidOptions, match="from 0 to 1") as error:
            context.report_progress(fraction)
        refused.append(str(error.value))

    run(world, handler)

    assert len(refused) == 1


def test_a_text_that_is_not_a_string_is_refused(world: World) -> None:
    def handler(context: Any, worker: Worker) -> None:
        context.report_progress(0.5, b"half")

    task_id = run(world, handler)

    assert "text must be a string" in (world.queue().get(task_id).last_error or "")


@pytest.mark.parametrize(
    ("text", "kept"),
    [
        ("", ""),
        ("a \ud800 b", "a ? b"),
        ("x" * 10_000, "x" * MAX_PROGRESS_TEXT_CHARS),
        ("Zoë 🚀", "Zoë 🚀"),
    ],
    ids=["none", "surrogate", "long", "unicode"],
)
def test_progress_text_is_sanitized_and_truncated(world: World, text: str, kept: str) -> None:
    seen: list[Progress | None] = []

    def handler(context: Any, worker: Worker) -> None:
        context.report_progress(1, text)
        beat(worker)
        seen.append(world.queue(seed=3).progress(context.task.id))

    run(world, handler)

    assert [each.text for each in seen if each] == [kept]
    assert [type(each.fraction) for each in seen if each] == [float]


def test_a_new_attempt_does_not_show_the_progress_of_the_one_before(world: World) -> None:
    seen: list[Progress | None] = []

    def handler(context: Any, worker: Worker) -> None:
        if context.attempt == 1:
            context.report_progress(0.9)
            beat(worker)
            world.clock.advance(seconds=1)
            raise ValueError("again")
        seen.append(world.queue(seed=3).progress(context.task.id))

    task = world.queue().submit("job", 1)
    worker = Worker(world.queue(seed=2), check=False)
    worker.task("job")(lambda input, context: handler(context, worker))
    run = worker._new_run()
    run.heartbeat.beat()
    for _ in range(4):
        run.poller.poll_once()
        while (job := run.dispatcher.next(block=False)) is not None:
            run.pool.do(job)
        world.clock.advance(seconds=10)

    assert world.queue().get(task.id).attempt == 2
    assert seen == [None]


def test_progress_is_only_of_running_tasks_that_exist(world: World) -> None:
    queue = world.queue()
    task = queue.submit("job", 1, delay=timedelta(hours=1))

    assert queue.progress(task.id) is None
    with pytest.raises(TaskNotFound):
        queue.progress("nonsense")


def test_a_worker_that_has_left_no_record_shows_no_progress(world: World) -> None:
    seen: list[Progress | None] = []

    def handler(context: Any, worker: Worker) -> None:
        context.report_progress(0.5)
        beat(worker)
        world.queue().ledger.workers.forget(worker.id)
        seen.append(world.queue(seed=3).progress(context.task.id))

    run(world, handler)

    assert seen == [None]


def test_a_worker_reports_how_many_tasks_it_has_ended_in_each_minute(world: World) -> None:
    queue, reported = world.queue(), list[tuple[Ended, ...]]()
    worker = Worker(queue, check=False)

    @worker.task("job", max_retries=0)
    def job(_: object) -> None:
        reported.append(queue.workers()[0].ended)
        world.clock.advance(seconds=59)
        if len(reported) == 2:
            raise PermanentError("no")

    for _ in range(3):
        queue.submit("job")
    worker.drain()

    begun = minute_of(START)
    assert reported[-1] == (Ended(begun, completed=1), Ended(begun + 1, failed=1))


class FaultyDatabase(FaultyStore, HasAbilities):
    """A store that groups its commits, like PostgreSQL."""

    _abilities = Abilities(groups_commits=True)


def a_minute_of(report, *, kind="bucket"):
    """Report eight times a second. Return the heartbeat's requests, and what others saw."""
    world = World()
    store = (FaultyDatabase if kind == "postgres" else FaultyStore)(world.store)
    store.shares_commits = kind == "sqlite"
    seen, calls = [], Counter()
    reader, worker = world.queue(), Worker(world.queue(store, seed=2), check=False)

    @worker.task("job")
    def handler(input, context):
        heartbeat, before = worker._run.heartbeat, len(store.calls)
        thread = threading.Thread(target=heartbeat.run, args=[worker._run.claims], daemon=True)
        thread.start()
        world.clock.await_waiters(1)
        for step in range(480):
            report(context, step)
            wait_until(lambda: not heartbeat._woken.is_set())
            world.clock.await_waiters(1)
            world.clock.advance(0.125)
            world.clock.await_waiters(1)
            seen.append(reader.progress(context.task.id))
            (record,) = reader.workers()
            assert record.lease_expires_at - reader.now() >= timedelta(seconds=40)
        heartbeat.stop()
        thread.join()
        calls.update(call.op for call in store.calls[before:] if call.key != CONTROL)

    task = reader.submit("job")
    work(worker)
    assert reader.get(task.id).last_error is None
    return calls, seen


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "seconds", "puts"), [("bucket", 2, 30), ("sqlite", 0.25, 240), ("postgres", 0.25, 240)]
)
def test_changing_progress_is_fresh_and_adds_only_writes(kind, seconds, puts):
    data = {}

    def report(context, step):
        data["step"] = step  # the same object each time
        context.report_progress(0.5, data=data)

    calls, seen = a_minute_of(report, kind=kind)

    behind = [step - (each.data["step"] if each else -1) for step, each in enumerate(seen)]
    assert max(behind) / 8 <= seconds
    assert calls == {"put": puts, "get": 3}


@pytest.mark.long
@pytest.mark.parametrize(
    "report", [lambda *_: None, lambda context, _: context.report_progress(0.5, data=[1])]
)
def test_progress_that_does_not_change_adds_no_requests(report):
    assert a_minute_of(report)[0] == {"put": 3, "get": 3}


def test_data_is_small_json(world: World) -> None:
    def handler(context: Any, worker: Worker) -> None:
        context.report_progress(0, data="x" * 1022)
        for data in ("x" * 1023, "é" * 512, {"a": {1}}, float("nan")):
            with pytest.raises(InvalidPayload, match="data"):
                context.report_progress(0, data=data)

    assert world.queue().get(run(world, handler)).status == "completed"
