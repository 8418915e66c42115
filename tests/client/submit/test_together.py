"""In a database, `submit_many` stores unique tasks in shared commits."""

from unittest import mock

import pytest

from buquet import Queue, StoreUnclear, SubmitManyError, TaskStatus, UniqueConflict, Worker


def keyed(numbers, **options):
    return [("job", number, {"unique": f"key {number}", **options}) for number in numbers]


@pytest.fixture
def writes(sqlite_queue):
    """The store's transactions, as a mock."""
    group = sqlite_queue.store._writes
    with mock.patch.object(group, "write_all", wraps=group.write_all) as write_all:
        yield write_all


def test_hundred_keys_share_a_commit_and_run_in_order(sqlite_queue, writes):
    tasks = sqlite_queue.submit_many(keyed(range(250)))

    assert writes.call_count == 3
    assert [task.input for task in tasks] == list(range(250))
    ran = []
    worker = Worker(sqlite_queue, threads=1)
    worker.task("job")(lambda number: ran.append(number))  # noqa: PLW0108 -- it needs a signature
    worker.run(burst=True)
    assert ran == list(range(250))


def test_taken_and_repeated_keys_are_duplicates_and_cost_no_write(sqlite_queue, writes):
    first = sqlite_queue.submit_many(keyed([1, 2, 1]))
    again = sqlite_queue.submit_many(keyed([2, 1]))

    assert writes.call_count == 1
    assert [task.is_duplicate for task in first + again] == [False, False, True, True, True]
    assert [task.id for task in again] == [first[1].id, first[0].id]


def test_free_key_is_used_again_and_a_pending_task_is_replaced(sqlite_queue):
    ended, pending = sqlite_queue.submit_many(keyed([1, 2]))
    sqlite_queue.cancel(ended.id)
    replace = {"on_conflict": "replace"}

    new, replaced = sqlite_queue.submit_many(
        [("job", "new", {"unique": f"key {number}", **replace}) for number in (1, 2)]
    )

    assert (new.id != ended.id, replaced.id) == (True, pending.id)
    assert [task.input for task in sqlite_queue.list("pending")] == ["new", "new"]


def test_conflict_is_raised_with_the_tasks_that_are_stored(sqlite_queue):
    sqlite_queue.submit("job", "other", unique="key 2")

    with pytest.raises(SubmitManyError) as raised:
        sqlite_queue.submit_many(keyed([1, 2, 3]))

    assert isinstance(raised.value.__cause__, UniqueConflict)
    assert [task.input for task in raised.value.stored] == [1, 3]
    assert {task.input for task in sqlite_queue.list()} == {1, 3, "other"}


def test_key_that_another_process_takes_after_the_read_is_a_duplicate(sqlite_queue):
    store = sqlite_queue.store
    commit_many = store.commit_many

    def race(changes):
        del store.commit_many
        Queue(store).submit(*keyed([2])[0][:2], unique="key 2")
        return commit_many(changes)

    store.commit_many = race
    tasks = sqlite_queue.submit_many(keyed([1, 2, 3]))

    assert [task.is_duplicate for task in tasks] == [False, True, False]
    assert len(list(sqlite_queue.list(TaskStatus.PENDING))) == 3


def test_unclear_commit_names_its_tasks_and_sends_no_more(sqlite_queue, clock):
    store = sqlite_queue.store
    sent = []

    def fail(changes):
        sent.append(len(changes))
        return [StoreUnclear("no answer")] * len(changes)

    with (
        mock.patch.object(store, "commit_many", fail),
        mock.patch.object(store, "commit", side_effect=StoreUnclear("no answer")),
        mock.patch.object(store, "clock", clock),
        pytest.raises(SubmitManyError) as raised,
    ):
        sqlite_queue.submit_many(keyed(range(5)), batch_size=2)

    assert (sent, len(raised.value.unclear), raised.value.stored) == ([2], 2, ())
