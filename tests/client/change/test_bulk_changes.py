"""Replaying, archiving and resubmitting many tasks."""

from collections import Counter
from datetime import timedelta
from typing import Any

import pytest

from buquet import (
    CannotArchive,
    CannotReplay,
    CannotResubmit,
    ChangeReport,
    InvalidOptions,
    Queue,
    Registry,
    StoreUnavailable,
    StoreUnclear,
    SubmitUnclear,
    Task,
    TaskNotFound,
    TaskStatus,
    UniqueConflict,
    Worker,
)
from buquet.core import keys
from buquet.store import MemoryStore
from buquet.testing import FakeClock, FaultyStore
from tests.support.helpers import World

NOBODY = "00000000-0000-0000-0000-000000000000"


def cancelled(queue: Queue, number: int) -> list[Task]:
    tasks = queue.submit_many([("a", n) for n in range(number)])
    queue.cancel_many(task.id for task in tasks)
    return tasks


def test_replaying_many_tasks_takes_one_write_for_each_batch() -> None:
    world = World()
    queue = world.queue()
    tasks = cancelled(queue, 250)
    versions = {batch.id: len(batch.tasks) for batch in world.batches()}
    writes: list[str] = []
    queue.ledger.observers.append(lambda commit: writes.append(commit.new.id))

    report = queue.replay_many([task.id for task in reversed(tasks)], ttl_seconds=60)

    assert sorted(writes) == sorted(versions)
    assert [task.id for task in report.changed] == [task.id for task in reversed(tasks)]
    assert {task.status for task in report.changed} == {TaskStatus.PENDING}
    assert {task.expires_at for task in report.changed} == {queue.now() + timedelta(seconds=60)}
    assert report.errors == {}


def test_bulk_change_reports_an_error_per_unchanged_task() -> None:
    queue = World().queue()
    good, pending = queue.submit_many([("a", 1), ("a", 2)])
    expired = queue.submit("b")
    queue.cancel(good.id)
    queue.mark_expired(expired.id)
    ids = [expired.id, NOBODY, pending.id, "not an id", good.id.upper()]

    replayed = queue.replay_many(ids)
    archived = queue.archive_many(ids)

    assert [task.id for task in replayed.changed] == [good.id]
    assert {task_id: type(error) for task_id, error in replayed.errors.items()} == {
        expired.id: CannotReplay,
        NOBODY: TaskNotFound,
        pending.id: CannotReplay,
        "not an id": TaskNotFound,
    }
    assert [task.id for task in archived.changed] == [expired.id]
    assert {type(error) for error in archived.errors.values()} == {CannotArchive, TaskNotFound}


def test_replayed_tasks_are_found_by_a_worker_at_once() -> None:
    world = World()
    queue = world.queue()
    tasks = queue.submit_many([("ok", n) for n in range(3)])
    queue.cancel_many(task.id for task in tasks)

    queue.replay_many(task.id for task in tasks)
    world.worker(queue).drain()

    assert sorted(world.runs) == sorted(task.id for task in tasks)


def test_resubmitting_many_tasks_keeps_the_options_of_each_and_shares_batches() -> None:
    world = World()
    queue = world.queue()
    tasks = queue.submit_many([("a", n) for n in range(150)], priority=5)
    tasks += queue.submit_many([("b", n) for n in range(3)], max_retries=0)
    queue.cancel_many(task.id for task in tasks)
    running = queue.submit("a")
    before = len(world.batches())

    report = queue.resubmit_many([*(task.id for task in tasks), running.id], ttl_seconds=60)

    assert [
        (each.task_type, each.input, each.priority, each.max_retries) for each in report.changed
    ] == [(each.task_type, each.input, each.priority, each.max_retries) for each in tasks]
    assert not {each.id for each in report.changed} & {each.id for each in tasks}
    assert {each.status for each in report.changed} == {TaskStatus.PENDING}
    assert len(world.batches()) == before + 3
    assert isinstance(report.errors[running.id], CannotResubmit)


def test_options_that_do_not_fit_the_defaults_of_a_type_are_reported_for_its_tasks() -> None:
    world, tasks = World(), Registry()
    queue = world.queue()
    tasks.task("later", delay=timedelta(hours=1))(lambda: None)
    tasks.bind(queue)
    later, now = queue.submit("later", {}), queue.submit("now")
    queue.cancel_many([later.id, now.id])
    soon = queue.now() + timedelta(minutes=10)

    report = queue.resubmit_many([later.id, now.id], expires_at=soon)

    assert [task.task_type for task in report.changed] == ["now"]
    assert "could never start" in str(report.errors[later.id])

    count = len(list(queue.list()))
    with pytest.raises(InvalidOptions, match=r"tasks\[1\]: .*could never start"):
        queue.submit_many([("now", {}), ("later", {})], expires_at=soon)
    assert len(list(queue.list())) == count


@pytest.mark.parametrize("act", ["replay_many", "archive_many", "resubmit_many"])
def test_the_report_is_complete_when_the_store_becomes_unavailable(act: str) -> None:
    store = FaultyStore(MemoryStore(FakeClock()))
    queue = Queue(store)
    tasks = [queue.submit("a", n) for n in range(30)]
    queue.cancel_many(task.id for task in tasks)
    for number in range(len(store.calls) + 20, len(store.calls) + 5000):
        store.fail_before(number, StoreUnavailable("The store is away."))

    report = getattr(queue, act)([task.id for task in tasks])

    assert len(report.changed) + len(report.errors) == 30
    assert {type(error) for error in report.errors.values()} == {StoreUnavailable}
    assert act == "resubmit_many" or report.changed


class Silent(FaultyStore):
    """A store that gives no answer to a commit."""

    def commit(self, change: Any) -> Any:
        raise StoreUnclear("No answer.")


def test_resubmit_with_lost_response_reports_the_new_task_id() -> None:
    world = World()
    (task,) = cancelled(world.queue(), 1)

    report = world.queue(Silent(world.store), seed=4).resubmit_many([task.id])

    error = report.errors[task.id]
    assert isinstance(error, SubmitUnclear)
    assert error.task_ids != (task.id,)


@pytest.mark.long
@pytest.mark.parametrize("are_named", [False, pytest.param(True, marks=pytest.mark.long)])
def test_resubmit_after_outage_duplicates_only_in_flight_tasks(
    are_named: bool,
) -> None:
    world = World()
    queue = world.queue()
    cancelled(queue, 120)
    store = FaultyStore(world.store)
    for number in range(50, 5000):
        store.fail_before(number, StoreUnavailable("The store is away."))

    def resubmit(queue: Queue) -> ChangeReport:
        if not are_named:
            return queue.resubmit_many(status="cancelled", batch_size=3, by="bob")
        ids = [task.id for task in world.queue().list("cancelled")]
        return queue.resubmit_many(ids, archive=True, batch_size=3, by="bob")

    first = resubmit(world.queue(store, seed=4))
    again = resubmit(world.queue(seed=5))

    assert first.errors
    assert first.changed
    assert len(first.changed) + len(again.changed) <= 120 + 8 * 3
    assert list(queue.list("cancelled")) == []
    assert {task.history[-1].by for task in queue.list("archived")} == {"bob"}


def test_a_task_whose_copy_is_stored_and_that_could_not_be_archived_is_named() -> None:
    world = World()
    (task,) = cancelled(world.queue(), 1)

    class NoArchive(FaultyStore):
        def commit(self, change: Any) -> Any:
            if change.key == keys.batch_key(task.batch_id):
                raise StoreUnavailable("The store is away.")
            return super().commit(change)

    report = world.queue(NoArchive(world.store), seed=4).resubmit_many(status="cancelled")

    assert len(report.changed) == 1
    assert set(report.errors) == {task.id}


def test_copies_under_one_key_are_in_conflict_and_the_report_says_so() -> None:
    queue = World().queue()
    tasks = cancelled(queue, 3)

    report = queue.resubmit_many([task.id for task in tasks], unique="key")

    assert len(report.changed) == 1
    assert {type(error) for error in report.errors.values()} == {UniqueConflict}


@pytest.mark.parametrize("options", [{"ttl_seconds": -1}, {"ttl_seconds": 1, "ttl": timedelta(1)}])
def test_a_wrong_deadline_is_refused_before_anything_changes(options: dict[str, Any]) -> None:
    queue = World().queue()
    (task,) = cancelled(queue, 1)

    for act in (queue.replay_many, queue.resubmit_many):
        with pytest.raises(InvalidOptions):
            act([task.id], **options)
    assert queue.get(task.id).status is TaskStatus.CANCELLED


def test_empty_id_list_changes_nothing() -> None:
    queue = World().queue()

    assert queue.replay_many([]) == queue.resubmit_many([]) == queue.archive_many([])


@pytest.mark.parametrize(
    ("statuses", "found"),
    [
        (["failed", "expired", "cancelled"], "dcb"),
        (["pending", "running"], "ae"),
        (["pending", TaskStatus.EXPIRED], "aedc"),
        ([], ""),
    ],
    ids=str,
)
def test_a_list_takes_several_statuses(statuses: list[str], found: str) -> None:
    world = World()
    queue = world.queue()
    tasks = {name: queue.submit(name) for name in "eabcd"}
    for name in "bcd":
        world.clock.advance(seconds=1)
        act = queue.cancel if name == "b" else queue.mark_expired
        act(tasks[name].id)

    assert sorted(task.task_type for task in queue.list(statuses)) == sorted(found)
    if "pending" not in statuses:
        assert "".join(task.task_type for task in queue.list(statuses)) == found


def test_lists_of_several_statuses_come_in_the_order_in_which_tasks_ended() -> None:
    world = World()
    ended = []
    for number in range(4):
        queue = world.queue(seed=10 + number)
        task = queue.submit("ok", ttl_seconds=0 if number % 2 else None)
        if number % 2:
            world.sweeper().sweep_once()
        else:
            queue.cancel(task.id)
        ended.append(task.id)
        world.clock.advance(minutes=2)

    assert [task.id for task in world.queue().list(["cancelled", "expired"])] == ended[::-1]


def test_two_operators_who_resubmit_the_same_tasks_make_one_copy_of_each() -> None:
    """The second one has stored its copies when the first one archives the originals."""
    world = World()
    cancelled(world.queue(), 30)
    reports: list[ChangeReport] = []

    class Slow(FaultyStore):
        def commit(self, change: Any) -> Any:
            if not reports and change.key in originals:
                reports.append(world.queue(seed=5).resubmit_many(status="cancelled"))
            return super().commit(change)

    originals = {keys.batch_key(batch.id) for batch in world.batches()}
    reports.append(world.queue(Slow(world.store), seed=4).resubmit_many(status="cancelled"))

    assert [len(report.changed) for report in reports] == [30, 0]
    assert {type(error) for error in reports[1].errors.values()} == {CannotResubmit}
    statuses = Counter(task.status for task in world.queue().list())
    assert statuses == {TaskStatus.PENDING: 30, TaskStatus.ARCHIVED: 60}


def test_a_copy_that_has_started_is_not_withdrawn() -> None:
    world = World()
    cancelled(world.queue(), 2)
    others: list[ChangeReport] = []

    class Slow(FaultyStore):
        def commit(self, change: Any) -> Any:
            if not others and change.key in originals:
                worker = Worker(world.queue(seed=6), check=False)
                worker.task("a")(print)
                worker.drain()
                others.append(world.queue(seed=5).resubmit_many(status="cancelled"))
            return super().commit(change)

    originals = {keys.batch_key(batch.id) for batch in world.batches()}
    report = world.queue(Slow(world.store), seed=4).resubmit_many(status="cancelled")

    assert len(report.changed) == 2
    assert not report.errors


def test_a_late_task_can_be_resubmitted_before_a_sweep_has_seen_it() -> None:
    world = World()
    queue = world.queue()
    late = queue.submit("ok", 5, ttl_seconds=10)
    world.clock.advance(minutes=1)

    assert queue.resubmit(late.id, ttl_seconds=60).input == 5
    assert queue.get(late.id).status is TaskStatus.EXPIRED


@pytest.mark.parametrize("act", ["archive", "replay"])
def test_a_copy_stays_if_it_is_the_only_one(act: str) -> None:
    """Somebody changes the original in another way before it is archived."""
    world = World()
    (task,) = cancelled(world.queue(), 1)
    changes = iter([getattr(world.queue(seed=5), act)])

    class Slow(FaultyStore):
        def commit(self, change: Any) -> Any:
            if change.key == keys.batch_key(task.batch_id):
                for make in changes:
                    make(task.id)
            return super().commit(change)

    report = world.queue(Slow(world.store), seed=4).resubmit_many(status="cancelled")

    (copy,) = report.changed
    assert world.queue().get(copy.id).status is TaskStatus.PENDING


def test_resubmit_keeps_copy_if_archive_response_is_lost() -> None:
    """Nor if the outage is so long that the write can't be told from somebody else's."""
    world = World()
    (task,) = cancelled(world.queue(), 1)
    key = keys.batch_key(task.batch_id)

    class Cut(FaultyStore):
        is_cut = is_away = False

        def commit(self, change: Any) -> Any:
            answer = super().commit(change)
            if change.key == key and not self.is_cut:
                self.is_cut = self.is_away = True
                world.clock.advance(minutes=6)
                raise StoreUnclear("No answer.")
            return answer

        def get(self, key: str, **known: Any) -> Any:
            if self.is_away:
                self.is_away = False
                raise StoreUnavailable("The store is away.")
            return super().get(key, **known)

    (copy,) = world.queue(Cut(world.store), seed=4).resubmit_many(status="cancelled").changed

    assert world.queue().get(copy.id).status is TaskStatus.PENDING
    details = world.queue().history(task.id)[-1].details
    assert details == {"resubmitted_as": copy.id}


def test_racing_resubmit_never_withdraws_existing_unique_task() -> None:
    world = World()
    (task,) = cancelled(world.queue(), 1)
    others = iter([world.queue(seed=5)])

    class Slow(FaultyStore):
        def commit(self, change: Any) -> Any:
            if change.key == keys.batch_key(task.batch_id):
                for queue in others:
                    queue.resubmit_many(status="cancelled")
            return super().commit(change)

    ours = world.queue(Slow(world.store), seed=4)
    first = ours.submit("a", task.input, unique=True)
    ours.resubmit_many(status="cancelled", unique=True)

    assert ours.get(first.id).status is TaskStatus.PENDING


@pytest.mark.parametrize("is_bulk", [False, True], ids=["single", "bulk"])
@pytest.mark.parametrize(
    ("options", "tenants"),
    [({}, ["acme", "globex", "operator"]), ({"headers": {"tenant": "new"}}, ["new"] * 3)],
)
def test_a_resubmit_keeps_a_header_that_middleware_only_sets_by_default(is_bulk, options, tenants):
    queue = Queue(MemoryStore())
    originals = [{"tenant": "acme", "trace": "old"}, {"tenant": "globex"}, {}]
    ids = [queue.submit("job", headers=headers).id for headers in originals]
    queue.cancel_many(ids)

    @queue.middleware
    def add_headers(submission):
        submission.headers.setdefault("tenant", "operator")
        submission.headers["trace"] = "new"
        yield

    if is_bulk:
        copies = queue.resubmit_many(ids, **options).changed
    else:
        copies = [queue.resubmit(task_id, **options) for task_id in ids]

    stored = [queue.get(copy.id).headers for copy in copies]
    assert stored == [{"tenant": tenant, "trace": "new"} for tenant in tenants]
