"""Managing schedules from an app's own code: saving a prepared call, lookup and deletion."""

from collections.abc import Iterator
from datetime import date
from typing import Any

import pytest

from buquet import InvalidOptions, Queue, Registry, ScheduleNotFound, Submission, Worker
from buquet.core import keys


def declare_sync(tasks: Registry, **options: Any) -> Any:
    @tasks.task("sync", **options)
    def sync(account: int, since: date | None = None) -> str:
        return f"{account} {since!r}"

    return sync


def test_prepared_call_runs_with_its_arguments(queue: Queue) -> None:
    tasks = Registry()
    call = declare_sync(tasks).prepare(7, since=date(2026, 1, 2))

    queue.schedules.save("sync-7", call, every=3600)
    run = queue.schedules.trigger("sync-7")
    Worker(queue, tasks).drain()

    assert queue.get(run.id).result() == "7 datetime.date(2026, 1, 2)"


def test_prepared_call_brings_function_options_to_a_queue_that_lacks_them(queue: Queue) -> None:
    sync = declare_sync(Registry(), ttl=600, max_retries=9, timeout_seconds=30)

    saved = queue.schedules.save("sync-7", sync.prepare(7), every=3600)

    assert (saved.ttl_seconds, saved.max_retries) == (600, 9)
    assert saved.timeout_seconds is None  # workers apply the function's current timeout


def test_save_options_override_call_options_which_override_the_function(queue: Queue) -> None:
    sync = declare_sync(Registry(), ttl=600, max_retries=9, priority=1, headers={"a": "1"})
    call = sync.using(ttl_seconds=5, max_retries=2, headers={"b": "2"}).prepare(7)

    saved = queue.schedules.save("sync-7", call, every=3600, ttl="next", headers={"c": "3"})

    assert (saved.expires_at_next, saved.max_retries, saved.priority) == (True, 2, 1)
    assert saved.headers == {"a": "1", "b": "2", "c": "3"}


@pytest.mark.parametrize("options", [{}, {"headers": {"label": "Shop"}}])
def test_schedule_does_not_keep_headers_from_submit_middleware(queue: Queue, options: Any) -> None:
    tasks = Registry()
    tasks.bind(queue)
    sync = declare_sync(tasks, headers={"team": "sales"}).using(**options)

    @queue.middleware
    def trace(submission: Submission) -> Iterator[None]:
        submission.headers["traceparent"] = "of this request"
        yield

    saved = queue.schedules.save("sync-7", sync.prepare(7), every=3600)

    assert saved.headers == {"team": "sales", **options.get("headers", {})}


@pytest.mark.parametrize(
    ("declared", "passed", "refused"),
    [
        ({"unique": True}, {}, "unique"),
        ({}, {"idempotency_key": "once"}, "idempotency_key"),
        ({}, {"delay": 5}, "delay"),
        ({"other_queues": ["bulk"]}, {"queue_name": "bulk"}, "queue_name"),
    ],
)
def test_options_that_runs_would_ignore_are_refused(
    queue: Queue, declared: Any, passed: Any, refused: str
) -> None:
    call = declare_sync(Registry(), **declared).using(**passed).prepare(7)

    with pytest.raises(InvalidOptions, match=f"can't have '{refused}'"):
        queue.schedules.save("sync-7", call, every=3600)

    assert list(queue.schedules) == []


def test_prepared_call_with_another_input_is_refused(queue: Queue) -> None:
    call = declare_sync(Registry()).prepare(7)

    with pytest.raises(TypeError, match="prepare"):
        queue.schedules.save("sync-7", call, {"account": 8}, every=3600)


def test_in_finds_a_schedule_by_name_or_value(queue: Queue) -> None:
    queue.schedules.save("report", "report", every=3600)
    disabled = queue.schedules.disable("report")

    assert "report" in queue.schedules
    assert disabled in queue.schedules


@pytest.mark.parametrize("name", ["other", "", "x/../report", "\0", "\ud800", None, 7])
def test_in_is_false_for_anything_else(queue: Queue, name: object) -> None:
    queue.schedules.save("report", "report", every=3600)

    assert name not in queue.schedules


def test_in_finds_a_damaged_schedule_so_that_it_can_be_deleted(queue: Queue) -> None:
    queue.store.put(keys.schedule_key("report"), b"damaged")

    assert "report" in queue.schedules


def test_delete_accepts_a_missing_schedule_only_with_missing_ok(queue: Queue) -> None:
    queue.schedules.save("report", "report", every=3600)

    queue.schedules.delete("report", missing_ok=True)
    queue.schedules.delete("report", missing_ok=True)

    with pytest.raises(ScheduleNotFound):
        queue.schedules.delete("report")


SAVES = {
    "prepared": lambda queue, sync, **it: queue.schedules.save("s", sync.prepare(7), **it),
    "by name": lambda queue, _, **it: queue.schedules.save("s", "sync", {"account": 7}, **it),
}


def deploy(world, **options):
    """Return a new process's queue, function and worker."""
    queue, tasks = world.queue(), Registry()
    sync = declare_sync(tasks, **options)
    return queue, sync, Worker(queue, tasks, check=False)


@pytest.mark.parametrize("save", SAVES.values(), ids=SAVES)
def test_run_that_was_planned_before_a_deploy_gets_the_new_retries(world, save):
    old_queue, sync, _worker = deploy(world, max_retries=3)
    save(old_queue, sync, every=60)
    queue, _, worker = deploy(world, max_retries=0)

    world.clock.advance(seconds=60)
    worker.drain()

    assert [run.max_retries for run in queue.list("completed")] == [0]


@pytest.mark.parametrize("save", SAVES.values(), ids=SAVES)
def test_saved_schedule_follows_its_function_except_in_what_was_passed(world, save):
    old_queue, sync, _worker = deploy(world, max_retries=9, ttl=5, priority=1, max_reschedules=1)
    before = save(old_queue, sync, every=3600, max_reschedules=2)
    queue, _, _worker = deploy(world, priority=7, max_reschedules=3)

    triggered = queue.schedules.trigger("s")
    queue.schedules.plan()
    world.clock.advance(minutes=59)
    world.queue().schedules.plan()  # as a sweep without the code

    [planned] = [run for run in queue.list() if run.scheduled_for]
    for run in triggered, planned:
        assert (run.max_retries, run.expires_at, run.priority) == (3, None, 7)
        assert run.max_reschedules == 2
    assert queue.schedules.get("s").changed_at == before.changed_at


def test_options_of_a_prepared_call_outlast_a_deploy(world):
    old_queue, sync, _worker = deploy(world, max_retries=3)
    old_queue.schedules.save("s", sync.using(max_retries=3, ttl=500).prepare(7), every=60)
    queue, _, worker = deploy(world, max_retries=0, ttl=1)

    queue.schedules.plan()
    world.clock.advance(seconds=70)
    worker.drain()

    assert [run.max_retries for run in queue.list("completed")] == [3]
    assert queue.schedules.get("s").ttl_seconds == 500
