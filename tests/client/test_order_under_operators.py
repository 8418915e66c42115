"""No bulk change, copy or restore lets a task start before an earlier one with its order key."""

from contextlib import suppress
from itertools import count

import pytest

from buquet import Queue, StoreError, StoreUnavailable, SubmitUnclear
from buquet.cli.commands import changes
from buquet.client.submit import insert
from buquet.core import keys, sequences
from buquet.errors import Contention
from buquet.ledger.ledger import Ledger
from buquet.store import MemoryStore, walk
from buquet.testing import FaultyStore
from tests.support.commands import run_on
from tests.support.helpers import World
from tests.support.order_keys import append, inputs_run, prune, unfinished


@pytest.fixture(autouse=True)
def _small_batches_and_chunks(monkeypatch):
    monkeypatch.setattr(sequences, "MAX_TASKS_PER_BATCH", 2)
    monkeypatch.setattr(changes, "TASKS_PER_CHUNK", 2)


def startable(world):
    return [task.input for batch in world.batches() for task in batch.active]


# --- ending a sequence

ENDINGS = {
    "ids": lambda queue, ids: queue.cancel_many(ids),
    "filters": lambda queue, _: queue.cancel_many(status="pending"),
    "type": lambda queue, _: queue.cancel_by_type("ok"),
    "expire": lambda queue, ids: queue.change_many("expire", ids),
    "command": lambda queue, _: run_on(queue, "cancel", "--status=pending"),
}
each_ending = pytest.mark.parametrize("end", ENDINGS.values(), ids=ENDINGS)


@each_ending
def test_a_sequence_is_ended_from_its_last_task_to_its_first(world, queue, monkeypatch, end):
    ids = []
    for number in range(9):  # lists begin with the task that has changed last
        world.clock.advance(1)
        ids += append(queue, 1, number)
    world.clock.advance(1)
    queue.cancel(ids.pop(0))
    commit, states = Ledger.commit, []

    def noting_commit(*arguments, **options):
        states.append(unfinished(world))
        return commit(*arguments, **options)

    monkeypatch.setattr(Ledger, "commit", noting_commit)
    end(queue, ids)

    assert unfinished(world) == []
    assert len(states) >= 5
    assert all(state == list(range(1, 1 + len(state))) for state in states)


@each_ending
def test_the_first_tasks_stay_if_later_ones_could_not_be_ended(world, queue, monkeypatch, end):
    ids = append(queue, 8)
    change = Ledger.change

    def contended_change(ledger, batch_id, *arguments, **options):
        if batch_id == keys.batch_id_of_task(ids[4]):
            raise Contention(batch_id, 9)
        return change(ledger, batch_id, *arguments, **options)

    monkeypatch.setattr(Ledger, "change", contended_change)
    with suppress(AssertionError):  # the command fails
        end(queue, ids)

    assert unfinished(world) == list(range(6))


def test_a_limited_cancel_ends_the_last_tasks(world, queue):
    ids = append(queue, 7)
    world.clock.advance(1)
    queue.cancel(ids[0])

    queue.cancel_many(status="pending", limit=3)

    assert unfinished(world) == [1, 2, 3]


# --- resubmitting


@pytest.mark.parametrize("in_chunks", [False, True])
def test_resubmitted_tasks_are_appended_in_their_order(world, queue, in_chunks):
    for task_id in append(queue, 7):
        world.clock.advance(1)
        queue.cancel(task_id)
    queue.submit("ok", "later", order_key="key")

    if in_chunks:
        assert run_on(queue, "resubmit", "--status=cancelled").exit_code == 0
    else:
        queue.resubmit_many(status="cancelled", batch_size=3)
    world.worker().drain()

    assert [queue.get(each).input for each in world.runs] == ["later", *range(7)]
    assert not list(queue.list(status="cancelled"))


@pytest.mark.parametrize("is_command", [False, True])
def test_a_limited_resubmit_takes_the_first_tasks(world, queue, is_command):
    for task_id in append(queue, 9):
        world.clock.advance(1)
        queue.cancel(task_id)

    for _ in range(3):
        if is_command:
            run_on(queue, "resubmit", "--status=cancelled", "--limit=3")
        else:
            assert len(queue.resubmit_many(status="cancelled", limit=3).changed) == 3

    assert inputs_run(world) == list(range(9))


@pytest.mark.parametrize("is_command", [False, True])
def test_a_resubmit_stops_at_an_unclear_copy(world, queue, monkeypatch, is_command):
    queue.cancel_many(append(queue, 8))
    store = insert.store

    def unclear_store(ledger, group, submit):
        if group[0].input == 2:
            raise SubmitUnclear(["an id"], StoreUnavailable("down"))
        return store(ledger, group, submit)

    monkeypatch.setattr(insert, "store", unclear_store)
    if is_command:
        with pytest.raises(AssertionError, match="4 tasks are left"):
            run_on(queue, "resubmit", "--status=cancelled")
    else:
        assert len(queue.resubmit_many(status="cancelled", batch_size=2).errors) == 6

    assert unfinished(world) == [0, 1]


# --- copying and restoring


def with_backup(source, count, *, finishes):
    backup = World(source.clock)
    append(source.queue(), count)
    if finishes:
        source.finish_all()
    source.queue().copy_to(backup.queue())
    return backup


def lose(world):
    world.store.delete([each.key for each in walk(world.store, "")])
    world.clock.advance(minutes=1)


@pytest.mark.parametrize("count", [1, 3, 9])
def test_a_key_that_was_pruned_and_used_again_is_restored_in_order(world, queue, count):
    backup = with_backup(world, 7, finishes=True)
    prune(world)
    append(queue, count, 100)

    report = queue.copy_to(backup.queue())
    restored = World(world.clock)
    backup.queue().copy_to(restored.queue())
    append(restored.queue(seed=2), 2, 100 + count)

    assert (report.conflicts, report.behind) == ([], 0)
    assert startable(restored) == [100]
    assert inputs_run(restored) == list(range(100, 102 + count))


def test_a_dry_run_prunes_nothing(world, queue):
    backup = with_backup(world, 7, finishes=True)
    prune(world)
    append(queue, 1, 100)
    before = backup.state()

    report = queue.copy_to(backup.queue(), dry_run=True)

    assert (report.conflicts, backup.state()) == ([], before)
    assert report.objects > 0


def test_a_backup_in_which_0_13_has_mixed_two_sequences_is_restored_in_order(world, queue):
    backup = with_backup(world, 7, finishes=True)
    prune(world)
    append(queue, 1, 100)
    for each in walk(world.store, ""):
        backup.store.put(each.key, world.store.get(each.key).body)
    restored = World(world.clock)

    report = backup.queue().copy_to(restored.queue())
    append(restored.queue(seed=2), 2, 101)

    assert (report.conflicts, report.behind) == ([], 0)
    assert startable(restored) == [100]
    assert inputs_run(restored) == [100, 101, 102]


def test_restoring_a_pruned_sequence_into_the_live_queue_lets_nothing_overtake(world, queue):
    backup = with_backup(world, 7, finishes=True)
    prune(world)
    append(queue, 1, 100)

    report = backup.queue().copy_to(queue)
    append(queue, 2, 101)

    assert report.conflicts == []
    assert startable(world) == [100]
    assert inputs_run(world) == [100, 101, 102]


@pytest.mark.parametrize("finished", [0, 4])
def test_a_backup_does_not_mix_the_unfinished_tasks_of_a_lost_and_a_new_queue(
    world, queue, finished
):
    append(queue, finished)
    world.finish_all()
    if finished:
        append(queue, 1)  # keeps the numbers from starting again
        prune(world)
        queue.cancel_many(status="pending")
    backup = with_backup(world, 5, finishes=False)
    lose(world)
    ids = append(world.queue(), 3, 100)
    before = unfinished(backup)

    report = world.queue().copy_to(backup.queue())

    assert report.conflicts
    assert (report.left_out, report.appended) == ({"key": ids}, {})
    assert unfinished(backup) == before
    assert startable(backup) == before[:1]


def test_a_restore_leaves_out_the_tasks_behind_a_conflict_and_a_cancelled_batch(world, queue):
    ids = append(queue, 6)
    queue.cancel_many(ids[2:4])
    queue.submit("ok", "needs the old id", depends_on=ids[0])
    backup = with_backup(world, 0, finishes=False)
    lose(world)
    world.clock.advance(days=2)
    append(world.queue(), 4, 100)
    world.finish_all()

    report = backup.queue().copy_to(world.queue())

    assert (len(report.conflicts), unfinished(world)) == (2, ["needs the old id"])
    assert report.left_out == {"key": ids[:2] + ids[4:]}


def test_a_backup_that_missed_the_end_of_a_task_reports_the_later_ones(world, queue):
    backup = with_backup(world, 2, finishes=False)
    append(queue, 2, 2)
    queue.submit("unserved", 4, order_key="key")
    world.worker().drain()
    prune(world)

    report = queue.copy_to(backup.queue())

    assert (len(report.conflicts), unfinished(backup)) == (1, [0, 1])


def test_a_backup_follows_a_sequence_whose_middle_was_cancelled(world, queue):
    ids = append(queue, 6)
    queue.cancel_many(ids[2:4])
    backup = World(world.clock)
    queue.copy_to(backup.queue())
    world.clock.advance(60)
    queue.cancel_many(ids[:2])
    world.sweeper().sweep_once()

    for is_dry in (True, False):
        assert queue.copy_to(backup.queue(), dry_run=is_dry).conflicts == []
    assert inputs_run(backup) == [4, 5]


@pytest.mark.long
def test_an_interrupted_copy_lets_no_task_overtake():
    for number in count(1):
        source, target = World(), World()
        queue = source.queue()
        ids = append(queue, 5)
        queue.copy_to(target.queue())
        source.clock.advance(60)
        queue.cancel_many(ids[:4])
        ids += append(queue, 4)
        store = FaultyStore(target.store)
        store.fail_before(number, StoreUnavailable("down"))
        with suppress(StoreError):
            queue.copy_to(target.queue(store))

        assert sum(len(batch.active) for batch in target.batches()) <= 1
        queue.copy_to(target.queue())
        target.finish_all()
        assert target.runs == ids[4:]
        if len(store.calls) < number:
            break


def test_a_copy_takes_requests_in_proportion_to_the_sequence():
    costs = []
    for length in (40, 400):
        source, target = World().queue(), FaultyStore(MemoryStore())
        append(source, length)
        source.copy_to(Queue(target))
        costs.append(len(target.calls))

    assert costs[1] <= 10 * costs[0]
