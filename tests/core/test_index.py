from datetime import UTC, datetime, timedelta

import pytest
from attrs import evolve

from buquet import TaskStatus
from buquet.core import index, keys, transitions
from buquet.core.index import EntryState
from buquet.core.model import Batch, Task
from buquet.testing.clock import START
from tests.core.making import MINUTE, claimed, facts, make_any, make_batch, make_running, make_task


def after(seconds: float) -> datetime:
    return START + timedelta(seconds=seconds)


def put(batch: Batch, *tasks: Task, at: float = 0, wake: bool = False) -> Batch:
    return index.with_tasks(batch, tasks, after(at), "ff", wake=wake)


def wanted(batch: Batch) -> keys.Entry:
    key = index.ready_key(batch)
    assert key is not None
    entry = keys.parse_entry(key)
    assert entry is not None
    return entry


def test_batch_has_ready_entry_while_a_task_is_unfinished() -> None:
    for status in TaskStatus:
        batch = make_batch(make_any(status))

        assert (index.ready_key(batch) is not None) == (not status.is_final)
    assert index.ready_key(make_batch(make_any(TaskStatus.FAILED), make_task(1))) is not None
    assert index.ready_key(None) is None


def test_ready_entry_has_count_priority_type_and_earliest_deadline() -> None:
    batch = make_batch(
        make_task(0, ttl=50.5, priority=7),
        make_task(1, ttl=40.000001, priority=7),
        make_running(2, priority=7),
    )

    entry = wanted(batch)

    assert (entry.batch_id, entry.minute, entry.count) == (batch.id, MINUTE, 3)
    assert (entry.priority, entry.task_type) == (7, "email")
    assert entry.expires == keys.ceil_epoch_seconds(START) + 41


def test_deadline_before_epoch_is_clamped_to_epoch() -> None:
    task = evolve(make_task(), expires_at=datetime(1960, 1, 1, tzinfo=UTC))

    assert wanted(make_batch(task)).expires == 0


def test_a_deadline_at_the_end_of_time_has_a_key() -> None:
    task = evolve(make_task(), expires_at=datetime.max.replace(tzinfo=UTC))

    assert wanted(make_batch(task)).expires == 253402300800


def test_failed_cancelled_and_expired_tasks_are_listed_by_the_minute_of_their_end() -> None:
    tasks = [make_any(status, number=n) for n, status in enumerate(TaskStatus)]
    batch = make_batch(*tasks)

    found = {keys.parse_ended(key) for key in index.ended_keys(batch)}

    assert found == {
        keys.EndedKey(status, MINUTE, batch.id)
        for status in (TaskStatus.FAILED, TaskStatus.CANCELLED, TaskStatus.EXPIRED)
    }
    assert index.ended_keys(None) == frozenset()
    assert index.entries(batch) == index.ended_keys(batch) | {index.ready_key(batch)}


def test_tasks_that_end_in_the_same_minute_share_a_key_and_others_do_not() -> None:
    def ended(number: int, at: float) -> Task:
        return transitions.expire(make_task(number), facts(at))

    assert len(index.ended_keys(make_batch(ended(0, 1), ended(1, 59)))) == 1
    assert len(index.ended_keys(make_batch(ended(0, 1), ended(1, 60)))) == 2


def test_a_new_batch_adds_its_entry_and_drops_none() -> None:
    batch = make_batch(make_task())

    assert index.keys_to_add_and_drop(None, batch)[0] == (index.ready_key(batch),)
    assert index.keys_to_add_and_drop(None, batch)[1] == ()


def test_a_claim_changes_no_entry() -> None:
    old = make_batch(make_task())
    new = put(old, claimed(old.tasks[0]))

    assert index.keys_to_add_and_drop(old, new)[0] == ()
    assert index.keys_to_add_and_drop(old, new)[1] == ()


def test_a_batch_that_ends_drops_its_entry_and_lists_what_failed() -> None:
    old = make_batch(make_running())
    new = put(old, transitions.fail(old.tasks[0], facts(1), error="no"))

    assert index.keys_to_add_and_drop(old, new)[0] == tuple(index.ended_keys(new))
    assert index.keys_to_add_and_drop(old, new)[1] == (index.ready_key(old),)


def test_an_ended_key_is_never_dropped() -> None:
    old = make_batch(make_any(TaskStatus.FAILED))
    new = put(old, transitions.replay(old.tasks[0], facts(5), expires_at=None), at=5)

    assert index.ended_keys(old)
    assert not index.ended_keys(new)
    assert index.keys_to_add_and_drop(old, new)[1] == ()
    assert index.keys_to_add_and_drop(old, new)[0] == (index.ready_key(new),)


def test_an_entry_that_moves_is_added_again_and_dropped_at_its_old_place() -> None:
    old = make_batch(make_running())
    new = put(old, transitions.retry(old.tasks[0], facts(1), error="no"), at=1)

    assert index.keys_to_add_and_drop(old, new)[0] == (index.ready_key(new),)
    assert index.keys_to_add_and_drop(old, new)[1] == (index.ready_key(old),)
    assert index.ready_key(new) != index.ready_key(old)


def test_entry_moves_when_only_delayed_tasks_remain() -> None:
    old = make_batch(make_running(0), make_any(TaskStatus.FAILED, number=1))
    later = evolve(old.tasks[0], status=TaskStatus.PENDING, available_at=after(600))

    new = put(old, later, old.tasks[1])

    entry = wanted(new)
    assert (entry.minute, entry.generation, entry.tail) == (MINUTE + 10, old.generation + 1, "ff")


@pytest.mark.parametrize("other", [make_running(1), make_task(1), make_task(1, delay=0)])
def test_an_entry_stays_while_something_is_running_or_due(other: Task) -> None:
    old = make_batch(make_running(0), other)
    later = evolve(old.tasks[0], status=TaskStatus.PENDING, available_at=after(600))

    new = put(old, later, other)

    assert index.ready_key(new) == index.ready_key(old)


def test_entry_moves_to_earliest_delayed_task() -> None:
    old = make_batch(make_running(0), make_task(1, delay=1200))
    later = evolve(old.tasks[0], status=TaskStatus.PENDING, available_at=after(600))

    assert wanted(put(old, later, old.tasks[1])).minute == MINUTE + 10


def test_entry_already_at_the_due_minute_does_not_move() -> None:
    old = make_batch(make_task(0, delay=600), make_task(1, delay=600))
    at_ten = index.with_entry_moved(old, keys.time_of_epoch_minute(MINUTE + 10), "01")
    ended = transitions.cancel(old.tasks[0], facts(5))

    new = put(at_ten, ended, old.tasks[1], at=5)

    assert index.ready_key(new) == index.ready_key(at_ten)


def test_entry_moves_to_next_task_when_earliest_is_cancelled() -> None:
    old = make_batch(make_task(0, delay=600), make_task(1, delay=1200))
    at_ten = index.with_entry_moved(old, keys.time_of_epoch_minute(MINUTE + 10), "01")
    ended = transitions.cancel(old.tasks[0], facts(5))

    assert wanted(put(at_ten, ended, old.tasks[1], at=5)).minute == MINUTE + 20


def test_a_finished_batch_that_comes_back_to_life_is_due_now() -> None:
    old = make_batch(make_any(TaskStatus.FAILED))
    again = transitions.replay(old.tasks[0], facts(600), expires_at=None)

    new = put(old, again, at=600)

    entry = wanted(new)
    assert (entry.minute, entry.generation) == (MINUTE + 10, old.generation + 1)


def test_a_move_of_the_entry_makes_pollers_read_again_at_once() -> None:
    old = make_batch(make_running(0), make_running(1))
    released = transitions.release(old.tasks[0], facts(120))

    assert index.ready_key(put(old, released, old.tasks[1], at=120)) == index.ready_key(old)
    woken = wanted(put(old, released, old.tasks[1], at=120, wake=True))
    assert (woken.minute, woken.generation) == (MINUTE + 2, old.generation + 1)


@pytest.mark.parametrize("seconds", [0, 120, 6 * 10**8])
def test_woken_entry_shows_how_long_its_batch_has_waited_until_it_moves_again(seconds) -> None:
    old = make_batch(make_running(0))
    released = transitions.release_unstarted(old.tasks[0], facts(seconds))

    woken = put(old, released, at=seconds, wake=True)
    moved = index.with_entry_moved(woken, after(seconds + 1), "ff")

    wait = min(seconds, keys.MAX_WAIT_IN_TAIL.total_seconds())
    assert wanted(woken).due == after(seconds).timestamp()
    assert wanted(woken).waiting_since == after(seconds - wait).timestamp()
    assert wanted(moved).waiting_since == wanted(moved).due


@pytest.mark.parametrize("function_length", [1, 9])
def test_wait_is_left_out_of_a_key_that_would_get_too_long(function_length) -> None:
    running = evolve(make_running(0, ttl=10**11, priority=-100), task_type="t" * 128)
    task = transitions.release_unstarted(running, facts(1))
    labels = keys.labels(task.task_type, "f" * function_length, "1" * 16, "bulk", "a" * 8)
    old = index.new_batch(task.batch_id, task.task_type, -100, task, labels=labels)

    woken = put(evolve(old, generation=10**6), task, at=10**7, wake=True)

    assert len(wanted(woken).key.rpartition("/")[2]) <= 255


def test_a_batch_with_nothing_left_is_not_woken() -> None:
    old = make_batch(make_running(0))
    done = transitions.complete(old.tasks[0], facts(1), output=1)

    new = put(old, done, at=1, wake=True)

    assert (new.due, new.generation) == (old.due, old.generation)


def test_moving_entry_recomputes_count_and_earliest_deadline() -> None:
    old = make_batch(make_running(0, ttl=30), make_task(1, ttl=90), make_task(2))
    tasks = (transitions.complete(old.tasks[0], facts(1), output=1), old.tasks[1], old.tasks[2])

    assert (wanted(put(old, *tasks)).count, wanted(put(old, *tasks)).expires) == (
        3,
        keys.ceil_epoch_seconds(after(30)),
    )
    new = wanted(put(old, *tasks, wake=True))
    assert (new.count, new.expires) == (2, keys.ceil_epoch_seconds(after(90)))


@pytest.mark.parametrize("at", [0, 59, 60, 3600])
@pytest.mark.parametrize("delay", [0.000001, 1, 59, 60, 61])
def test_an_entry_is_never_written_with_a_minute_in_the_past(at: float, delay: float) -> None:
    old = make_batch(make_running(0))
    later = evolve(old.tasks[0], status=TaskStatus.PENDING, available_at=after(at + delay))

    assert wanted(put(old, later, at=at)).minute >= keys.minute_of(after(at))


def test_entry_state_is_current_stale_or_early() -> None:
    batch = index.with_entry_moved(
        make_batch(make_task()), keys.time_of_epoch_minute(MINUTE + 1), "ab"
    )
    entry = wanted(batch)

    assert index.entry_state(entry, batch) is EntryState.CURRENT
    assert index.entry_state(entry, None) is EntryState.EARLY
    newer = evolve(entry, generation=entry.generation + 1)
    assert index.entry_state(newer, batch) is EntryState.EARLY
    older = evolve(entry, generation=entry.generation - 1)
    assert index.entry_state(older, batch) is EntryState.STALE
    for other in (
        evolve(entry, tail="ac"),
        evolve(entry, minute=MINUTE),
        evolve(entry, count=2),
        evolve(entry, task_type="other"),
    ):
        assert index.entry_state(other, batch) is EntryState.STALE


def test_entry_of_finished_batch_is_stale_unless_from_a_replay() -> None:
    old = make_batch(make_running())
    done = put(old, transitions.fail(old.tasks[0], facts(1), error="no"))

    assert index.entry_state(wanted(old), done) is EntryState.STALE
    replayed = put(done, transitions.replay(done.tasks[0], facts(2), expires_at=None))
    assert index.entry_state(wanted(replayed), done) is EntryState.EARLY


def test_claim_expires_at_later_of_task_lease_and_worker_lease() -> None:
    task = make_running(at=0)

    assert index.claim_expires_at(task, {}) == after(60)
    assert index.claim_expires_at(task, {"w1": after(90)}) == after(90)
    assert index.claim_expires_at(task, {"w1": after(30)}) == after(60)
    assert index.claim_expires_at(task, {"w2": after(90)}) == after(60)


def test_claim_without_worker_id_expires_with_its_own_lease() -> None:
    task = evolve(make_running(at=0), worker_id=None)

    assert index.claim_expires_at(task, {"": after(9999)}) == after(60)


def test_the_next_event_is_when_a_task_is_due_or_a_claim_lapses() -> None:
    batch = make_batch(make_task(0, delay=100, ttl=50), make_running(1))

    assert index.next_attention_time(batch, {}) == after(60)
    assert index.next_attention_time(batch, {"w1": after(300)}) == after(100)
    assert index.next_attention_time(make_batch(make_any(TaskStatus.FAILED)), {}) is None


def test_next_deadline_or_lease_end_returns_the_earlier() -> None:
    batch = make_batch(make_task(0, delay=10, ttl=100), make_running(1, ttl=5), make_task(2))

    assert index.next_deadline_or_lease_end(batch, {}) == after(60)
    assert index.next_deadline_or_lease_end(batch, {"w1": after(300)}) == after(100)
    assert index.next_deadline_or_lease_end(make_batch(make_task(0)), {}) is None


def test_an_entry_is_parked_when_all_that_is_left_has_been_running_for_five_minutes() -> None:
    batch = make_batch(
        make_running(0), make_running(1, at=10), make_any(TaskStatus.FAILED, number=2)
    )

    assert index.parked(batch, after(309.9), "ff") is None
    parked = index.parked(batch, after(310), "ff")

    assert parked is not None
    entry = wanted(parked)
    assert (entry.minute, entry.generation, entry.tail) == (MINUTE + 15, 2, "ff")
    assert entry.count == 2
    assert parked.tasks == batch.tasks


@pytest.mark.parametrize(
    "other", [make_task(1), make_task(1, delay=99999), make_running(1, at=3000)], ids=range(3)
)
def test_an_entry_is_not_parked_while_a_task_is_pending_or_has_just_begun(other: Task) -> None:
    assert index.parked(make_batch(make_running(0), other), after(3001), "ff") is None


def test_a_batch_that_has_ended_is_not_parked() -> None:
    assert index.parked(make_batch(make_any(TaskStatus.FAILED)), after(9999), "ff") is None


def test_an_entry_is_parked_again_before_its_minute_comes_and_not_earlier() -> None:
    batch = index.parked(make_batch(make_running(0)), after(300), "01")
    assert batch is not None
    due = (batch.due - MINUTE) * 60

    assert index.parked(batch, after(due - 61), "02") is None
    again = index.parked(batch, after(due - 60), "02")

    assert again is not None
    assert (again.due, again.generation) == (batch.due + 9, batch.generation + 1)


def parked_at(minute: int, *tasks: Task) -> Batch:
    return index.with_entry_moved(
        make_batch(*tasks), keys.time_of_epoch_minute(MINUTE + minute), "01"
    )


@pytest.mark.parametrize(("delay", "minute"), [(0, 5), (1, 5), (61, 6), (599, 14), (600, 15)])
def test_an_entry_that_is_parked_moves_back_to_a_task_that_is_due_before_it(
    delay: float, minute: int
) -> None:
    old = parked_at(15, make_running(0), make_running(1))
    pending = evolve(old.tasks[0], status=TaskStatus.PENDING, available_at=after(300 + delay))

    new = put(old, pending, old.tasks[1], at=300)

    assert new.due == MINUTE + minute
    assert (new.generation > old.generation) == (minute < 15)


def test_an_entry_that_is_parked_does_not_move_back_into_the_past() -> None:
    old = parked_at(15, make_running(0), make_running(1))
    pending = evolve(old.tasks[0], status=TaskStatus.PENDING, available_at=after(10))

    assert put(old, pending, old.tasks[1], at=300).due == MINUTE + 5


def test_parked_entry_stays_when_a_task_finishes_or_is_due_much_later() -> None:
    old = parked_at(15, make_running(0), make_running(1))
    later = evolve(old.tasks[0], status=TaskStatus.PENDING, available_at=after(9999))
    done = transitions.complete(old.tasks[0], facts(400), output=1)

    for task in (later, done):
        assert put(old, task, old.tasks[1], at=400).due == MINUTE + 15


def test_the_tasks_of_a_lost_worker_bring_a_parked_entry_back() -> None:
    old = parked_at(15, make_running(0), make_running(1))

    new = transitions.settle(old, facts(400), {})

    assert {task.status for task in new.tasks} == {TaskStatus.PENDING}
    assert new.due <= keys.minute_of(min(task.available_at for task in new.tasks))
