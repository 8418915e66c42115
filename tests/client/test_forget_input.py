"""`forget_input` leaves no trace. The simulation has the races and the crashes."""

from collections import Counter
from contextlib import suppress

import pytest

from buquet import (
    CannotReplay,
    CannotResubmit,
    Queue,
    Registry,
    Sweeper,
    Worker,
)
from buquet.core.forgetting import PADDING
from buquet.store import MemoryStore, walk
from buquet.testing import FakeClock
from tests.support.helpers import cancel_before_the_payload_is_read

SECRET = "hunter2"
SIZES = pytest.mark.parametrize("input", [SECRET, SECRET * 10_000], ids=["small", "large"])


def has_trace(store):
    if path := getattr(store, "path", None):
        store.close()
        return SECRET.encode() in path.read_bytes()
    return any(SECRET.encode() in store.get(listed.key).body for listed in walk(store, ""))


def worker_of(queue):
    worker = Worker(queue, check=False)
    worker.task("ok")(lambda input: len(input) > 0)

    @worker.task("fails", max_retries=0)
    def fail(input, context):
        context.report_progress(0.5, data=SECRET)
        raise ValueError

    return worker


@pytest.mark.long
@SIZES
def test_however_a_task_ends_no_trace_of_its_input_stays(store, input):
    queue = Queue(store)
    worker = worker_of(queue)
    hooked = []
    worker.on_failed(lambda task: hooked.append(task.input))

    def submit(name="ok", **options):
        return queue.submit(name, input, forget_input="ended", **options)

    submit(depends_on=submit("fails"))
    queue.submit_many([("ok", "plain"), ("ok", input, {"forget_input": "completed"})])
    for _ in range(2):
        submit(unique="key", on_conflict="replace")
    assert has_trace(store)
    worker.run(burst=True)
    assert not has_trace(store)

    bare = Queue(store)
    bare.on_expired(lambda task: hooked.append(task.input))
    submit(expires_at=queue.now())
    Sweeper(bare).sweep_once()
    bare.cancel(submit(delay=3600).id)

    ends = Counter(task.status for task in queue.list())
    assert ends == {"completed": 3, "cancelled": 2, "failed": 1, "expired": 1}
    assert not has_trace(store)
    assert hooked == [input] * 2


@SIZES
def test_sqlite_page_rebalancing_leaves_no_copy_of_forgotten_input(sqlite_store, input):
    for size in range(0, 4096, 128):
        Queue(sqlite_store).submit("ok", input + "x" * size, forget_input="ended")
    sqlite_store.close()

    file = sqlite_store.path.read_bytes()
    pages = [file[start : start + 4096] for start in range(0, len(file), 4096)]
    # A page of a b-tree starts with its type, and an overflow page with a small page number.
    assert {page[0] for page in pages if SECRET.encode() in page} == {0}


def test_a_task_runs_again_only_while_it_has_its_input(memory_store):
    queue = Queue(memory_store)
    kept, gone = (queue.submit("ok", SECRET, forget_input=when) for when in ("completed", "ended"))
    queue.cancel_many([kept.id, gone.id])

    with pytest.raises(CannotReplay, match="input is forgotten"):
        queue.replay(gone.id)
    with pytest.raises(CannotResubmit, match="input is forgotten"):
        queue.resubmit(gone.id)
    assert list(queue.resubmit_many([kept.id, gone.id]).errors) == [gone.id]
    queue.replay(kept.id)
    worker_of(queue).drain()

    assert [task.output for task in queue.list("completed")] == [True, True]
    assert not has_trace(memory_store)


def test_a_reserved_key_returns_its_forgotten_task_for_any_input(memory_store):
    queue = Queue(memory_store)
    task = queue.cancel(queue.submit("ok", SECRET, idempotency_key="key", forget_input="ended").id)

    assert queue.submit("ok", "other", idempotency_key="key").id == task.id


@SIZES
def test_a_backup_forgets_with_the_next_copy(sqlite_store, input):
    queue = Queue(MemoryStore())
    tasks = [queue.submit("ok", input, forget_input="ended", unique=key) for key in (None, "key")]
    queue.copy_to(Queue(sqlite_store))
    assert has_trace(sqlite_store)

    queue.cancel_many([task.id for task in tasks])
    queue.copy_to(Queue(sqlite_store))

    assert not has_trace(sqlite_store)


@SIZES
def test_a_sweep_and_a_prune_remove_what_a_crash_has_left(monkeypatch, input):
    store = MemoryStore(clock := FakeClock())
    queue = Queue(store)
    task = queue.submit("ok", input, forget_input="ended")
    with monkeypatch.context() as patch, suppress(ZeroDivisionError):
        patch.setattr(MemoryStore, "delete", lambda *_: 1 / 0)
        queue.cancel(task.id)
    assert has_trace(store)

    clock.advance(days=2)
    Sweeper(queue).sweep_once()
    queue.prune(older_than=86400, status="completed")

    assert queue.get(task.id).status == "cancelled"
    assert not has_trace(store)


@pytest.mark.long
@SIZES
def test_forgetting_and_another_queue_take_no_more_puts(moto_store, monkeypatch, input):
    queue = Queue(moto_store, doorbell=False)
    worker = Worker(queue, check=False)
    worker.task("ok", other_queues=["bulk"])(lambda input: None)
    put, keys = moto_store.put, []
    monkeypatch.setattr(moto_store, "put", lambda *a, **k: keys.append(a[0]) or put(*a, **k))

    def count_puts(**options):
        keys.clear()
        task = queue.submit("ok", input, **options)
        worker.drain()
        assert queue.get(task.id).status == "completed"
        return len(keys)

    count_puts()  # a queue's first record also writes the journal's start
    assert count_puts() == count_puts(forget_input="ended", queue_name="bulk") > 0


def test_a_registry_that_forgets_by_default_may_have_schedules():
    tasks = Registry(forget_input="ended")

    tasks.periodic("0 3 * * *", arguments={"days": 7})(tasks.task("job")(lambda days: None))

    assert tasks.schedules["job"].input == {"days": 7}


def test_input_forgotten_during_copy_is_not_reported_as_corruption(memory_store, monkeypatch):
    queue, target = Queue(memory_store), Queue(MemoryStore())
    task = queue.submit("ok", SECRET * 10_000, forget_input="ended")
    cancel_before_the_payload_is_read(monkeypatch, queue, task)

    assert queue.copy_to(target).errors == []
    assert target.get(task.id).is_input_forgotten


def test_batch_loses_its_padding_once_its_inputs_are_forgotten(world, queue):
    task = queue.submit("ok", SECRET, forget_input="ended")
    assert world.store.get(world.place_of(task)).body.startswith(PADDING)

    queue.cancel(task.id)

    assert len(world.store.get(world.place_of(task)).body) < len(PADDING)
