"""Unique submits: of the tasks with a key, one at a time is unfinished."""

import subprocess
import sys
import threading
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from buquet import (
    CannotReplay,
    InvalidOptions,
    Queue,
    StoreUnclear,
    SubmitUnclear,
    Task,
    TaskNotFound,
    TaskStatus,
    UniqueConflict,
    Worker,
    connect,
)
from buquet.core import transitions
from buquet.core.keys import parse_entry
from buquet.core.model import KEPT_TASKS_PER_KEY
from buquet.testing import Crash, FakeClock, FaultyStore
from tests.support.helpers import World, change_task

HOUR = timedelta(hours=1)


def test_while_a_task_is_unfinished_a_submit_with_its_key_returns_it() -> None:
    queue = World().queue()

    first = queue.submit("ok", {"a": 1, "b": 2}, unique="key")
    again = queue.submit("ok", {"b": 2, "a": 1}, unique="key")

    assert again.id == first.id
    assert (first.is_duplicate, again.is_duplicate) == (False, True)
    assert len(list(queue.list())) == 1


def test_a_key_is_unique_within_its_type_or_its_scope() -> None:
    queue = World().queue()

    same_key = [queue.submit(task_type, unique="key") for task_type in ("ok", "email")]
    scoped = queue.submit("ok", idempotency_key="key", idempotency_scope="shop")

    assert len({task.id for task in (*same_key, scoped)}) == 3
    with pytest.raises(UniqueConflict, match="belongs to task"):
        queue.submit("email", idempotency_key="key", idempotency_scope="shop")


def test_task_types_that_share_a_scope_take_turns_with_a_key() -> None:
    world = World()
    queue = world.queue()
    shared: Any = {"unique": "key", "idempotency_scope": "shop"}

    first = queue.submit("ok", 1, **shared)
    with pytest.raises(UniqueConflict, match=rf"{first.id}' \(ok\)"):
        queue.submit("email", 1, on_conflict="return", **shared)
    queue.cancel(first.id)
    second = queue.submit("email", 1, priority=5, **shared)
    with pytest.raises(CannotReplay, match="Another task with its key"):
        queue.replay(first.id)
    world.worker(queue).drain()
    queue.replay(first.id)
    (entry,) = filter(None, map(parse_entry, world.ready()))
    world.worker(queue).drain()

    assert (entry.task_type, entry.priority) == ("ok", 0)  # those of the task, not of the key
    assert world.runs == [second.id, first.id]
    assert {task.task_type for task in queue.list("completed")} == {"ok", "email"}


def test_cancel_by_type_spares_other_type_that_reused_the_key() -> None:
    world = World()
    queue = world.queue()
    shared: Any = {"unique": "key", "idempotency_scope": "shop"}
    first = queue.submit("ok", **shared)
    (entry,) = world.ready()
    queue.cancel(first.id)
    second = queue.submit("email", **shared)
    world.store.put(entry, b"")  # its deletion is still under way

    queue.cancel_by_type("ok")

    assert queue.get(second.id).status is TaskStatus.PENDING


@pytest.mark.parametrize("status", ["completed", "failed", "cancelled", "expired", "archived"])
def test_a_key_is_free_again_however_its_task_has_ended(status: str) -> None:
    world = World()
    queue = world.queue()
    first = queue.submit("ok", unique="key", ttl_seconds=60)
    if status == "expired":
        world.clock.advance(minutes=1)  # nobody needs to sweep first
    elif status == "failed":
        worker = world.worker(queue)
        worker._registry.handlers.clear()
        worker.task("ok", give_up_on=ValueError)(lambda input: int("x"))
        worker.drain()
    elif status == "cancelled":
        queue.cancel(first.id)
    else:
        world.worker(queue).drain()
    if status == "archived":
        queue.archive(first.id)

    second = queue.submit("ok", unique="key")

    assert not second.is_duplicate
    assert second.id != first.id
    assert queue.get(first.id).status == status


def test_a_task_is_remembered_after_its_end_for_as_long_as_asked() -> None:
    world = World()
    queue = world.queue()
    first = queue.submit("ok", unique="key")
    world.worker(queue).drain()

    world.clock.advance(minutes=59)
    assert queue.submit("ok", unique="key", unique_for=HOUR).id == first.id
    world.clock.advance(minutes=1)
    assert queue.submit("ok", unique="key", unique_for=HOUR).id != first.id


def test_a_key_stays_reserved_for_as_long_as_its_task_asked_whoever_submits_next() -> None:
    world = World()
    queue = world.queue()
    first = queue.submit("ok", idempotency_key="order-1", idempotency_ttl=timedelta(days=30))
    world.worker(queue).drain()

    world.clock.advance(days=29)
    assert queue.submit("ok", idempotency_key="order-1").id == first.id
    assert queue.submit("ok", unique="order-1").id == first.id
    world.clock.advance(days=1)
    assert queue.submit("ok", idempotency_key="order-1").id != first.id


def test_a_task_that_was_replayed_is_remembered_from_its_last_end() -> None:
    world = World()
    queue = world.queue()
    first, _ = (queue.cancel(queue.submit("ok", unique="key").id) for _ in range(2))
    world.clock.advance(hours=2)
    queue.replay(first.id)
    world.worker(queue).drain()

    assert queue.submit("ok", unique="key", unique_for=HOUR).id == first.id


def test_an_idempotency_key_is_remembered_for_a_day() -> None:
    world = World()
    queue = world.queue()
    first = queue.submit("ok", idempotency_key="order-1")
    world.worker(queue).drain()

    world.clock.advance(hours=23)
    assert queue.submit("ok", idempotency_key="order-1").id == first.id
    world.clock.advance(hours=1)
    assert queue.submit("ok", idempotency_key="order-1").id != first.id


def test_another_input_under_a_key_is_a_conflict_unless_told_otherwise() -> None:
    world = World()
    queue = world.queue()
    first = queue.submit("ok", 1, unique="key")

    with pytest.raises(UniqueConflict) as refused:
        queue.submit("ok", True, unique="key")  # which is not 1, although Python finds them equal
    returned = queue.submit("ok", 2, unique="key", on_conflict="return")

    assert (refused.value.key, refused.value.task_id) == ("key", first.id)
    assert (returned.id, returned.input) == (first.id, 1)


def test_unclear_recovery_write_during_conflict_raises_store_unclear() -> None:
    """On the way the task of a dead worker is recovered, and nobody knows if that is written."""
    world = World()
    queue = world.queue()
    task = queue.submit("ok", 1, unique="key")
    lease = {"lease_id": "1", "lease_expires_at": world.clock.now()}
    queue.ledger.change(
        task.batch_id,
        lambda batch, facts: change_task(
            batch, task.id, facts, lambda each: transitions.claim(each, facts, **lease)
        ),
    )

    class Silent(FaultyStore):
        def commit(self, change: Any) -> Any:
            raise StoreUnclear("No answer.")

    with pytest.raises(StoreUnclear):
        world.queue(Silent(world.store), seed=2).submit("ok", 2, unique="key")


def test_replacing_a_pending_task_postpones_it_each_time() -> None:
    world = World()
    queue = world.queue()
    for number in (1, 2, 2):
        task = queue.submit(
            "ok", number, unique="key", on_conflict="replace", delay=timedelta(seconds=30)
        )
        world.clock.advance(seconds=20)

    world.worker(queue).drain()
    assert queue.get(task.id).status is TaskStatus.PENDING
    world.clock.advance(seconds=10)
    world.worker(queue).drain()

    done = queue.get(task.id)
    assert (done.output, world.runs) == (2, [task.id])
    assert [each.event for each in done.history][:3] == ["created", "replaced", "replaced"]


def test_replacement_of_retrying_task_gets_all_its_attempts() -> None:
    world = World()
    queue = world.queue()
    worker = Worker(queue, check=False)
    worker.task("sync")(int)
    options: Any = {"unique": "key", "max_retries": 1, "on_conflict": "replace"}
    queue.submit("sync", "x", **options)
    worker.drain()

    task = queue.submit("sync", "y", unique_for=HOUR, **options)
    worker.drain()

    assert (task.attempt, task.last_error, task.remembered_seconds) == (0, None, 3600)
    assert queue.get(task.id).status is TaskStatus.PENDING


@pytest.mark.long
def test_the_last_of_several_tasks_with_a_key_in_one_call_replaces_the_others(
    tmp_path: Path,
) -> None:
    with connect(f"sqlite:///{tmp_path / 'queue.db'}") as queue:
        queue.submit_many(
            ("save", text, {"unique": f"page:{page}", "on_conflict": "replace", "delay": HOUR})
            for page in range(40)
            for text in ("d", "dr", "draft")
        )

        assert [task.input for task in queue.list()] == ["draft"] * 40


def test_a_running_task_is_not_replaced() -> None:
    world = World()
    queue = world.queue()
    worker = world.worker(queue)
    refused: list[str] = []

    @worker.task("sync")
    def sync(input: Any) -> None:
        with pytest.raises(UniqueConflict):
            queue.submit("sync", 2, unique="key", on_conflict="replace")
        refused.append(input)

    queue.submit("sync", 1, unique="key")
    worker.drain()

    assert refused == [1]


def test_the_input_itself_can_be_the_key() -> None:
    queue = World().queue()
    inputs = [{"user": 1}, {"user": 2}, {"user": 1}]

    tasks = queue.submit_many([("ok", each) for each in inputs], unique=True)

    assert tasks[0].id == tasks[2].id != tasks[1].id


def test_the_latest_tasks_with_a_key_are_kept() -> None:
    world = World()
    queue = world.queue()
    tasks = []
    for number in range(KEPT_TASKS_PER_KEY + 3):
        tasks.append(queue.submit("ok", number, unique="key"))
        world.worker(queue).drain()

    assert len({task.id for task in tasks}) == len(tasks)
    assert [queue.get(task.id).output for task in tasks[3:]] == list(
        range(3, KEPT_TASKS_PER_KEY + 3)
    )
    with pytest.raises(TaskNotFound):
        queue.get(tasks[2].id)


def run_syncs(queue: Queue) -> None:
    worker = Worker(queue, check=False)
    worker.task("sync")(lambda input: 1 / 0 if input == "failed" else None)
    worker.drain()


def end_syncs(queue: Queue, status: str, count: int = 1) -> list[Task]:
    """Let tasks with one key end in a status, ten minutes apart."""
    tasks = []
    for _ in range(count):
        task = queue.submit("sync", status, unique="key", max_retries=0)
        if status == "expired":
            queue.mark_expired(task.id)
        run_syncs(queue)
        tasks.append(queue.get(task.id))
        queue.store.clock.advance(minutes=10)
    return tasks


@pytest.mark.parametrize("status", ["failed", "expired"])
@pytest.mark.parametrize("url", ["memory:", "sqlite:///{}/queue.db"])
def test_later_runs_do_not_erase_a_failure(status: str, url: str, tmp_path: Path) -> None:
    clock = FakeClock()
    backup = connect("memory:", clock=clock)
    with connect(url.format(tmp_path), clock=clock) as queue:
        [failure] = end_syncs(queue, status)
        queue.copy_to(backup)

        end_syncs(queue, "completed", 12)
        assert queue.stats().ended[status] == {"sync": 1}

        clock.advance(days=2)
        end_syncs(queue, "completed")
        queue.prune(older_than=timedelta(days=1))
        queue.copy_to(backup)

        for side in (queue, backup):
            assert side.get(failure.id) == failure
            assert list(side.list(status)) == [failure]
            assert len(list(side.list("completed"))) == 10


def test_an_old_failure_that_is_replayed_takes_its_key_and_runs() -> None:
    queue = World().queue()
    [failure] = end_syncs(queue, "failed")
    end_syncs(queue, "completed", 12)

    queue.replay(failure.id)

    assert queue.submit("sync", "failed", unique="key").id == failure.id
    run_syncs(queue)
    assert queue.get(failure.id).started_at == queue.now()


def test_a_key_keeps_the_ten_failures_that_ended_last() -> None:
    queue = World().queue()
    replayed, _displaced, *failed = end_syncs(queue, "failed", 6)
    queue.replay(replayed.id)
    run_syncs(queue)
    expired = end_syncs(queue, "expired", 5)

    completed = end_syncs(queue, "completed", 10)

    kept = [replayed, *failed, *expired, *completed]
    assert {task.id for task in queue.list()} == {task.id for task in kept}


def test_a_failure_is_kept_only_until_it_is_archived() -> None:
    queue = World().queue()
    [failure] = end_syncs(queue, "failed")
    end_syncs(queue, "completed", 10)

    queue.archive(failure.id)
    end_syncs(queue, "completed")

    with pytest.raises(TaskNotFound):
        queue.get(failure.id)


def test_ids_that_wrap_around_skip_the_kept_failures(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("buquet.client.submit.unique.MAX_BATCH_TASKS", 16)
    queue = World().queue()
    failures = end_syncs(queue, "failed", 2)

    later = end_syncs(queue, "completed", 20)

    assert [queue.get(task.id) for task in failures] == failures
    assert {task.status for task in later} == {"completed"}


def test_only_the_newest_of_several_tasks_of_a_key_is_replayed() -> None:
    queue = World().queue()
    older, newer = (queue.cancel(queue.submit("ok", n, unique="key").id) for n in (1, 2))

    both = queue.replay_many([older.id, newer.id])
    with pytest.raises(CannotReplay, match="Another task with its key"):
        queue.replay(older.id)

    assert [task.id for task in both.changed] == [newer.id]
    assert isinstance(both.errors[older.id], CannotReplay)


def test_a_batch_that_was_deleted_by_hand_frees_its_key() -> None:
    world = World()
    queue = world.queue()
    first = queue.submit("ok", unique="key")
    world.store.delete([world.place_of(first)])

    assert not queue.submit("ok", unique="key").is_duplicate


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"unique": 5}, "A key must be a string"),
        ({"unique": ""}, "A key must be a string"),
        ({"idempotency_key": ""}, "idempotency_key must be a string"),
        ({"idempotency_key": "a", "idempotency_scope": b"b"}, "idempotency_scope must be a string"),
        ({"unique": "a", "idempotency_key": "b"}, "not both"),
        ({"unique": "a", "unique_for": "60"}, "must be a number"),
        ({"unique": "a", "on_conflict": "ignore"}, "'raise', 'return', 'replace'"),
        ({"on_conflict": "return"}, "on_conflict needs a key"),
        ({"unique_for": HOUR}, "unique_for needs a key"),
    ],
)
def test_invalid_unique_key_is_rejected(options: dict[str, Any], says: str) -> None:
    queue = World().queue()

    with pytest.raises(InvalidOptions, match=says):
        queue.submit("ok", **options)
    with pytest.raises(InvalidOptions, match=says):
        queue.submit_many([("ok", 1), ("ok", 2, options)])
    assert not list(queue.list())


def test_a_submit_that_dies_at_any_call_leaves_one_task_that_is_found_again() -> None:
    for call in range(1, 5):
        for die in (FaultyStore.die_before, FaultyStore.die_after):
            world = World()
            store = FaultyStore(world.store)
            die(store, call)
            with suppress(Crash, SubmitUnclear):
                world.queue(store).submit("ok", 1, unique="key")

            again = world.queue(seed=2).submit("ok", 1, unique="key")
            world.finish_all()

            assert world.runs == [again.id]


def test_a_call_can_switch_off_the_key_that_its_type_declares() -> None:
    queue = World().queue()
    Worker(queue, check=False).task("sync", unique=True, unique_for=HOUR)(print)

    tasks = [queue.submit("sync", **options) for options in ({}, {}, {"unique": None})]

    assert [task.is_duplicate for task in tasks] == [False, True, False]


def test_a_copy_of_an_ended_task_has_the_options_of_its_type_but_not_the_key() -> None:
    queue = World().queue()
    declared = {"unique": True, "unique_for": HOUR, "ttl": HOUR}
    Worker(queue, check=False).task("sync", **declared)(print)  # type: ignore[arg-type]
    ended = queue.cancel(queue.submit("sync", priority=5).id)

    copies = [queue.resubmit(ended.id), *queue.resubmit_many([ended.id]).changed]

    assert len({ended.id, *(task.id for task in copies)}) == 3
    assert {(task.priority, task.expires_at) for task in copies} == {(5, ended.expires_at)}


SUBMITS = """
import sys, threading
from buquet import connect
with connect(sys.argv[1]) as queue:
    def submit():
        for _ in range(200 // 16):
            found.add(queue.submit("ok", 1, unique="key").id)
    found = set()
    threads = [threading.Thread(target=submit) for _ in range(16)]
    [thread.start() for thread in threads]
    [thread.join() for thread in threads]
print(*found)
"""


@pytest.mark.long
def test_many_threads_and_processes_that_submit_one_key_store_one_task(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path / 'queue.db'}"
    command = [sys.executable, "-c", SUBMITS, url]
    processes = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True) for _ in range(2)]

    found = {each for process in processes for each in process.communicate(timeout=120)[0].split()}

    with connect(url) as queue:
        assert found == {task.id for task in queue.list()}
    assert len(found) == 1


def test_threads_that_race_for_a_key_store_one_task_on_each_store(store: Any) -> None:
    queue = Queue(store)
    barrier = threading.Barrier(4)
    found: list[str] = []

    def submit() -> None:
        barrier.wait(30)
        found.append(queue.submit("ok", 1, unique="key").id)

    threads = [threading.Thread(target=submit) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)

    assert len(found) == 4
    assert len(set(found)) == 1
