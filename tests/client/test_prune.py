"""`prune` deletes what ended long ago, with all that belongs to it, and nothing else."""

import json
import tracemalloc
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from datetime import timedelta
from multiprocessing import get_context
from typing import Any

import pytest

from buquet import (
    InvalidOptions,
    Queue,
    StoreUnavailable,
    StoreUnsuitable,
    TaskNotFound,
    TaskStatus,
    Worker,
    connect,
)
from buquet.client import prune
from buquet.client.prune import Pruner, PruneReport
from buquet.core import index, keys
from buquet.core.index import MIN_PRUNE_AGE
from buquet.core.keys import PAYLOADS
from buquet.core.model import KEPT_TASKS_PER_KEY, Task
from buquet.store import PAGE, Listed, MemoryStore, Stored
from buquet.testing import Crash, FakeClock, FaultyStore
from tests.support.broken_stores import CarelessStore
from tests.support.helpers import World

DAY = timedelta(days=1)
BIG = "x" * 100_000


def ended(world: World, count: int = 1, **options: Any) -> list[Task]:
    """Tasks that are completed."""
    queue = world.queue(seed=len(world.runs) + 2)
    tasks = queue.submit_many([("ok", number) for number in range(count)], **options)
    world.worker().drain()
    return tasks


def contents(world: World) -> list[str]:
    """The keys of all that has to do with tasks."""
    return [*world.index(), *(each.id for each in world.batches()), *payloads(world)]


def payloads(world: World) -> list[str]:
    return [each.key for each in world.store.list(PAYLOADS)]


def test_old_finished_tasks_are_deleted_completely() -> None:
    world = World()
    queue = world.queue()
    tasks = ended(world, 3)
    cancelled = queue.submit("ok", BIG, ttl_seconds=60)
    queue.cancel(cancelled.id)
    world.clock.advance(days=2)

    assert queue.prune(older_than=DAY) == PruneReport(tasks=4, batches=2)

    assert contents(world) == []
    with pytest.raises(TaskNotFound):
        queue.get(tasks[0].id)
    assert queue.prune(older_than=DAY) == PruneReport()


def test_recent_or_unfinished_tasks_are_kept() -> None:
    world = World()
    queue = world.queue()
    pending = queue.submit("ok", BIG, delay=timedelta(days=30))
    mixed = queue.submit_many([("ok", 1), ("ok", 2)], delay=timedelta(days=30))
    queue.cancel(mixed[0].id)
    world.clock.advance(days=2)
    young = ended(world)

    assert queue.prune(older_than=DAY) == PruneReport(kept=1)

    for task in (pending, *mixed, *young):
        assert queue.get(task.id).input == task.input


def test_task_age_counts_from_its_last_change() -> None:
    world = World()
    queue = world.queue()
    (task,) = ended(world)
    world.clock.advance(days=2)
    queue.archive(task.id)

    assert queue.prune(older_than=DAY).tasks == 0

    world.clock.advance(days=2)
    assert queue.prune(older_than=DAY).tasks == 1


@pytest.mark.parametrize(
    ("filters", "count"),
    [
        ({"status": "completed"}, 1),
        ({"status": ["cancelled", "failed"]}, 1),
        ({"task_type": "em*"}, 1),
        ({"task_type": "em*", "status": "failed"}, 0),
        ({}, 2),
    ],
)
def test_only_the_tasks_that_are_named_are_deleted(filters: dict[str, Any], count: int) -> None:
    world = World()
    queue = world.queue()
    ended(world)
    queue.cancel(queue.submit("email").id)
    world.clock.advance(days=2)

    assert queue.prune(older_than=DAY, dry_run=True, **filters).tasks == count
    assert len(list(queue.list())) == 2
    assert queue.prune(older_than=DAY, **filters).tasks == count
    assert len(list(queue.list())) == 2 - count


@pytest.mark.parametrize("history", [[], [{"details": {"expires_at": 5}}]])
def test_a_task_whose_history_has_no_start_is_counted_and_kept(history: list[Any]) -> None:
    world = World()
    damaged, _ = ended(world), ended(world)
    key = keys.batch_key(damaged[0].batch_id)
    stored = world.store.get(key)
    assert stored is not None
    document = json.loads(stored.body)
    first = document["tasks"][0]["history"][0]
    document["tasks"][0]["history"] = [first | each for each in history]
    world.store.put(key, json.dumps(document).encode())
    world.clock.advance(days=2)

    report = world.queue().prune(older_than=DAY)

    assert (report.tasks, report.errors) == (1, 1)
    assert world.store.get(key) is not None


def test_age_under_one_day_is_rejected() -> None:
    queue = World().queue()

    with pytest.raises(InvalidOptions, match="older_than must be at least a day"):
        queue.prune(older_than=timedelta(hours=23))
    with pytest.raises(InvalidOptions, match="older_than must be at least a day, not 7s"):
        queue.prune(older_than=7)


class BetweenStore(FaultyStore):
    """A store that does something else just before a delete on a condition."""

    def __init__(self, store: MemoryStore, act: Callable[[], object]) -> None:
        super().__init__(store)
        self.act = act

    def delete_if(self, key: str, etag: str) -> bool:
        if key.startswith(keys.BATCHES):
            self.act()
        return super().delete_if(key, etag)


def test_a_task_that_is_replayed_meanwhile_stays() -> None:
    world = World()
    queue = world.queue()
    task = queue.submit("ok", BIG)
    queue.cancel(task.id)
    world.clock.advance(days=2)
    assert isinstance(world.store, MemoryStore)
    store = BetweenStore(world.store, lambda: queue.replay(task.id))

    assert Queue(store).prune(older_than=DAY) == PruneReport()

    world.worker().drain()
    assert queue.get(task.id).output == BIG


def test_a_unique_task_that_is_submitted_again_meanwhile_keeps_its_large_input() -> None:
    world = World()
    queue = world.queue()
    queue.cancel(queue.submit("ok", BIG, unique="key").id)
    world.clock.advance(days=2)
    again: list[Task] = []

    class Resubmitting(FaultyStore):
        def delete_if(self, key: str, etag: str) -> bool:
            is_gone = super().delete_if(key, etag)
            if key.startswith(keys.BATCHES):
                again.append(queue.submit("ok", BIG, unique="key"))
            return is_gone

    assert Queue(Resubmitting(world.store)).prune(older_than=DAY).tasks == 1

    assert queue.get(again[0].id).input == BIG


class AfterReadStore(FaultyStore):
    """A store that does something else just after a key, or a prefix, was read."""

    def __init__(self, store: MemoryStore, key: str, act: Callable[[], object]) -> None:
        super().__init__(store)
        self.key = key
        self.act = act

    def get(self, key: str, *, unless: str | None = None) -> Stored | None:
        found = super().get(key, unless=unless)
        self._act_after(key)
        return found

    def list(self, prefix: str, *, after: str = "", limit: int = PAGE) -> list[Listed]:
        found = super().list(prefix, after=after, limit=limit)
        self._act_after(prefix)
        return found

    def _act_after(self, key: str) -> None:
        if key == self.key:
            self.act()


def test_a_task_that_is_archived_meanwhile_stays_for_another_while() -> None:
    world = World()
    queue = world.queue()
    (task,) = ended(world)
    world.clock.advance(days=2)
    assert isinstance(world.store, MemoryStore)
    store = AfterReadStore(world.store, keys.BATCHES, lambda: queue.archive(task.id))

    assert Queue(store).prune(older_than=DAY) == PruneReport()

    assert queue.get(task.id).status is TaskStatus.ARCHIVED


def test_delayed_duplicate_write_does_not_rerun_task_being_pruned() -> None:
    world = World()
    queue = world.queue()
    queue.submit("ok")
    (first,) = world.ready()
    copy = world.store.get(first)
    assert copy is not None
    world.worker().drain()
    world.store.put(first, copy.body)
    world.clock.advance(days=2)
    assert isinstance(world.store, MemoryStore)
    store = AfterReadStore(world.store, first, lambda: queue.prune(older_than=DAY))

    world.worker(world.queue(store, seed=2)).drain()

    assert len(world.runs) == 1


def test_a_store_that_ignores_the_condition_is_refused_before_anything_is_deleted() -> None:
    world = World()
    ended(world)
    world.clock.advance(days=2)

    with pytest.raises(StoreUnsuitable, match="deleting only what is unchanged"):
        Queue(CarelessStore(world.store)).prune(older_than=DAY)

    assert len(world.batches()) == 1


@pytest.mark.long
@pytest.mark.parametrize("is_careless", [True, False])
def test_a_bucket_that_cannot_be_pruned_is_warned_of_before_any_task_is_old(
    is_careless, moto, monkeypatch, caplog
) -> None:
    with connect(moto.url(), endpoint_url=moto.endpoint) as queue:
        if is_careless:
            monkeypatch.setattr(type(queue.store), "delete_if", CarelessStore.delete_if)
        worker = Worker(queue, prune_after=DAY)
        worker.task("stop")(lambda _: worker.stop())

        queue.prune(older_than=DAY)
        worker.run(burst=True)
        queue.submit("stop")
        worker.run()

    assert caplog.text.count("can't be pruned") == (3 if is_careless else 0)


@pytest.mark.parametrize("call", range(1, 14))
def test_a_crash_brings_nothing_back_and_the_next_prune_deletes_the_rest(call: int) -> None:
    world = World()
    queue = world.queue()
    tasks = [queue.submit("ok", BIG) for _ in range(2)]
    for task in tasks:
        queue.cancel(task.id)
    world.clock.advance(days=2)
    store = FaultyStore(world.store)
    store.die_after(call)

    with pytest.raises(Crash):
        Queue(store).prune(older_than=DAY)

    left = [task.status for task in queue.list()]
    assert set(left) <= {TaskStatus.CANCELLED}
    world.worker().drain()
    assert world.runs == []
    queue.prune(older_than=DAY)
    assert set(contents(world)) <= world.index()
    assert list(queue.list("cancelled")) == []
    assert contents(world) == []


def test_stale_commit_does_not_resurrect_pruned_task() -> None:
    world = World()
    queue, slow = world.queue(), world.queue(seed=2)
    task = queue.submit("ok")
    held = slow.ledger.load(task.batch_id)
    assert held is not None
    assert held.etag is None
    world.worker().drain()
    world.clock.advance(days=2)
    queue.prune(older_than=DAY)

    facts = slow.ledger.facts()
    new = index.with_entry_moved(held.batch, facts.now, facts.tail)
    outcome = slow.ledger.commit(held, new, facts)

    assert getattr(outcome, "current", outcome) is None
    assert world.batches() == []


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"ttl_seconds": 1.5},
        {"priority": -7, "ttl": timedelta(days=3)},
        {"delay": timedelta(hours=5), "ttl": timedelta(hours=6)},
        {"schedule_at": "past"},
    ],
)
def test_first_entry_key_can_be_derived_from_the_batch(options: dict[str, Any]) -> None:
    world = World()
    queue = world.queue()
    if "schedule_at" in options:
        options = {"schedule_at": world.clock.now() - timedelta(minutes=5)}
    tasks = queue.submit_many([("ok", 1), ("ok", 2, {"ttl_seconds": 900}), ("ok", 3)], **options)
    (first,) = world.ready()

    queue.cancel(tasks[1].id)
    world.clock.advance(days=1)
    world.sweeper().sweep_once()
    queue.cancel_many([task.id for task in tasks])
    queue.replay_many([task.id for task in tasks], ttl=timedelta(days=9))
    world.worker().drain()

    (batch,) = world.batches()
    assert index.first_entry_key(batch) == first


def test_prune_respects_idempotency_ttl() -> None:
    world = World()
    queue = world.queue()

    def submit() -> Task:
        return queue.submit("ok", idempotency_key="key", idempotency_ttl=timedelta(days=30))

    first = submit()
    world.worker().drain()
    world.clock.advance(days=29)
    assert queue.prune(older_than=DAY).tasks == 0
    assert submit().id == first.id

    world.clock.advance(days=2)
    assert queue.prune(older_than=DAY).tasks == 1
    assert not submit().is_duplicate


def test_a_key_that_is_remembered_for_ever_does_not_end_a_prune() -> None:
    world = World()
    ended(world, unique="key", unique_for=timedelta.max)
    ended(world)
    world.clock.advance(days=2)

    assert world.queue().prune(older_than=DAY).tasks == 1


@pytest.mark.parametrize("is_disabled", [False, True])
def test_prune_does_not_repeat_schedule_run_of_crashed_planner(
    is_disabled: bool,
) -> None:
    """Not even if another planner is overtaken by the prune."""
    world = World()
    world.queue().schedules.save("s", "ok", cron="0 0 1 1 *")
    world.clock.advance(days=366)
    store = FaultyStore(world.store)
    dying = Queue(store)
    dying.ledger.observers.append(lambda _: store.die_before(len(store.calls) + 1))
    with pytest.raises(Crash):
        dying.schedules.plan()
    world.worker().drain()
    assert len(world.runs) == 1
    world.clock.advance(days=3)

    class Overtaken(FaultyStore):
        def commit(self, change: Any) -> Any:
            if is_disabled:
                world.queue().schedules.disable("s")
            world.queue().prune(older_than=DAY)
            return super().commit(change)

    Queue(Overtaken(world.store)).schedules.plan()
    world.worker().drain()
    assert len(world.runs) == 1

    world.clock.advance(days=3)
    assert world.queue().prune(older_than=DAY).tasks == 1
    world.queue().schedules.plan()
    world.worker().drain()
    assert len(world.runs) == 1


def test_a_key_whose_tasks_keep_failing_leaves_nothing_behind() -> None:
    """Newer tasks displace older ones, and the keys under which these were listed stay."""
    world = World()
    queue = world.queue()
    for _ in range(KEPT_TASKS_PER_KEY + 5):
        queue.cancel(queue.submit("ok", unique="key").id)
        world.clock.advance(minutes=1)
    assert len(world.store.list(keys.ENDED)) == KEPT_TASKS_PER_KEY + 5
    world.clock.advance(days=2)
    kept = queue.cancel(queue.submit("ok", unique="key").id)

    queue.prune(older_than=DAY)
    assert next(queue.list("cancelled")).id == kept.id
    assert len(world.store.list(keys.ENDED)) == KEPT_TASKS_PER_KEY

    world.clock.advance(days=2)
    queue.prune(older_than=DAY)
    assert [each.key for each in world.store.list("")] == [keys.DOORBELL]


def test_a_large_payload_that_belongs_to_no_task_is_deleted_after_a_day() -> None:
    world = World()
    queue = world.queue()
    kept = queue.submit("ok", BIG, delay=timedelta(days=30))
    store = FaultyStore(world.store)
    store.die_after(1)
    with pytest.raises(Crash):
        Queue(store).submit("ok", BIG)

    assert queue.prune(older_than=DAY).payloads == 0
    world.clock.advance(days=2)
    assert queue.prune(older_than=DAY, dry_run=True).payloads == 1
    assert queue.prune(older_than=DAY).payloads == 1

    assert len(payloads(world)) == 1
    assert queue.get(kept.id).input == BIG


def test_payloads_of_pruned_tasks_do_not_count_as_left_over(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(prune, "PAGE", 10)
    world = World()
    queue = world.queue()
    queue.submit_many([("ok", BIG)] * 18, batch_size=1)
    queue.cancel_many(task_type="ok")
    world.clock.advance(days=2)

    assert queue.prune(older_than=DAY) == PruneReport(tasks=18, batches=18)
    assert payloads(world) == []


@pytest.mark.long
def test_pruning_takes_a_read_and_a_delete_for_each_batch_and_few_requests_more() -> None:
    world = World()
    ended(world, 200, batch_size=2)
    world.clock.advance(days=2)
    young = ended(world, 50, batch_size=1)
    store = FaultyStore(world.store)

    assert Queue(store).prune(older_than=DAY).tasks == 200

    calls = Counter(call.op for call in store.calls)
    assert calls == {"get": 3 + 100, "delete": 5 + 100 + 1, "list": 4, "put": 4}
    assert len(world.batches()) == len(young)


def peak_memory_of_pruning(batches: int) -> int:
    world = World()
    queue = world.queue()
    queue.submit_many([("ok", number) for number in range(batches)], batch_size=1)
    queue.cancel_by_type("ok")
    world.clock.advance(days=2)
    tracemalloc.start()
    try:
        assert queue.prune(older_than=DAY).batches == batches
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.long
def test_pruning_takes_no_more_memory_for_many_batches_than_for_few() -> None:
    # tracemalloc also counts what earlier tests have left running or growing in this process.
    with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as fresh_process:
        sizes = [1, PAGE, 3 * PAGE]  # the first run pays for lazy imports
        _, few, many = fresh_process.map(peak_memory_of_pruning, sizes)

    assert many < 1.5 * few


def test_a_batch_that_can_not_be_read_is_counted_and_stays() -> None:
    world = World()
    (task,) = ended(world)
    world.store.put(keys.batch_key(task.batch_id), b"{")
    world.clock.advance(days=2)

    assert world.queue().prune(older_than=DAY) == PruneReport(errors=1)
    assert world.store.get(keys.batch_key(task.batch_id)) is not None


def test_sweep_prunes_incrementally_with_one_full_pass_a_day(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(prune, "KEYS_EXAMINED_PER_SWEEP", 20)
    world = World()
    ended(world, 25, batch_size=1)
    pruner = Pruner(world.queue().ledger, MIN_PRUNE_AGE)
    world.clock.advance(days=2)

    assert [pruner.prune_some().tasks for _ in range(3)] == [20, 5, 0]

    ended(world)
    world.clock.advance(hours=23)
    assert pruner.prune_some().tasks == 0
    world.clock.advance(days=1)
    assert pruner.prune_some().tasks == 1


def test_a_sweep_whose_listing_failed_starts_over_the_next_time() -> None:
    world = World()
    ended(world, 20, batch_size=1)
    world.clock.advance(days=2)
    store = FaultyStore(world.store)
    store.fail_before(1, StoreUnavailable("busy"))
    pruner = Pruner(Queue(store).ledger, MIN_PRUNE_AGE)

    with pytest.raises(StoreUnavailable):
        pruner.prune_some()

    assert pruner.prune_some().tasks == 20


def test_pruning_works_on_a_file(tmp_path: Any) -> None:
    queue = connect(f"sqlite:///{tmp_path}/queue.db")
    queue.cancel(queue.submit("ok").id)

    assert queue.prune(older_than=DAY) == PruneReport()


@pytest.mark.long
def test_pruning_payloads_on_sqlite_needs_far_less_room_than_they_take(tmp_path):
    clock = FakeClock()
    payloads = ["x" * 1_000_000] * 20
    with connect(path=tmp_path / "queue.db", clock=clock) as queue:
        for payload in payloads:
            queue.cancel(queue.submit("ok", payload).id)
        clock.advance(2 * DAY)

        assert queue.prune(older_than=DAY).tasks == len(payloads)

        assert not queue.store.list(PAYLOADS)
        assert (tmp_path / "queue.db-wal").stat().st_size < sum(map(len, payloads)) / 2
