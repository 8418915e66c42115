"""A restore appends a lost queue's ordered tasks to the sequence that its replacement has begun."""

import re
from contextlib import nullcontext, suppress
from datetime import date
from itertools import count
from pathlib import Path

import pytest
from typer.testing import CliRunner

from buquet import Registry
from buquet.cli.app import app
from buquet.cli.commands import copy as command
from buquet.client.copy.lost_sequences import LostSequences
from buquet.core import keys, sequences
from buquet.store import walk
from buquet.testing import Crash, FaultyStore
from tests.support.helpers import World
from tests.support.order_keys import append, inputs_run, prune, unfinished


class Side(World):
    """Gives each queue other random numbers, or a submit would pass for a repeat."""

    seeds = count()

    def queue(self, store=None, **_):
        return super().queue(store, seed=next(self.seeds))


@pytest.fixture
def world():
    return Side()


@pytest.fixture(autouse=True)
def _small_batches(monkeypatch):
    monkeypatch.setattr(sequences, "MAX_TASKS_PER_BATCH", 2)


@pytest.fixture
def backup(world):
    return Side(world.clock)


def replace(world, tasks=1):
    """Let the new queue use the key."""
    world.clock.advance(minutes=1)
    append(world.queue(), tasks, 100)
    world.clock.advance(minutes=1)


def restore(backup, world, **options):
    return backup.queue().copy_to(world.queue(), **options)


@pytest.mark.parametrize("earlier", [0, 3, 8])
@pytest.mark.parametrize("live", [1, 5])
@pytest.mark.parametrize("has_run", [False, True])
def test_unfinished_tasks_are_appended_whatever_their_batches(
    world, backup, earlier, live, has_run
):
    append(backup.queue(), earlier, 50)
    backup.finish_all()
    append(backup.queue(), 3)
    if earlier:
        prune(backup)
    replace(world, live)
    if has_run:
        world.finish_all()

    report, repeat = restore(backup, world), restore(backup, world)

    assert (report.conflicts, report.behind, report.appended) == ([], 0, {"key": 3})
    assert (repeat.conflicts, repeat.objects, repeat.appended) == ([], 0, {})
    assert inputs_run(world) == [*range(100, 100 if has_run else 100 + live), 0, 1, 2]


def test_a_lost_sequence_that_had_finished_is_no_conflict(world, backup):
    append(backup.queue(), 3)
    backup.finish_all()
    replace(world)

    assert restore(backup, world).conflicts == []
    assert [task.input for task in world.queue().list()] == [100]


def test_a_backup_that_went_on_after_the_loss_is_restored(world, backup):
    append(backup.queue(), 4, 50)
    backup.finish_all()
    append(backup.queue(), 2)
    prune(backup)
    replace(world)
    world.finish_all()
    world.queue().copy_to(backup.queue())

    assert restore(backup, world).appended == {"key": 2}
    assert inputs_run(world) == [0, 1]


def test_an_appended_task_keeps_its_input_and_options(world, backup):
    options = {"priority": 5, "max_retries": 9, "headers": {"a": "b"}, "forget_input": "ended"}
    tasks = Registry()
    tasks.bind(backup.queue())
    email = tasks.task("email", **options)(lambda day, large: None)
    later = email.using(order_key="key", delay=900, ttl=60)
    old = later.submit(date(2020, 1, 2), "x" * 70_000)
    replace(world)

    restore(backup, world)

    [new] = world.queue().list(task_type="email")
    names = [*options, "input", "input_defaults", "available_at", "expires_at", "open_options"]
    assert [getattr(new, name) for name in names] == [getattr(old, name) for name in names]
    assert new.input_defaults
    assert new.history[0].details["resubmitted_from"] == old.id


def test_an_appended_task_expires_if_its_deadline_has_passed(world, backup):
    backup.queue().submit("ok", "late", order_key="key", ttl=30)
    append(backup.queue(), 1)
    replace(world)

    restore(backup, world)

    assert inputs_run(world) == [100, 0]
    assert [task.input for task in world.queue().list(status="expired")] == ["late"]


def test_a_task_that_was_submitted_again_with_its_idempotency_key_is_not_appended(world, backup):
    backup.queue().submit("ok", "once", order_key="key", idempotency_key="event")
    append(backup.queue(), 1)
    replace(world)
    world.queue().submit("ok", "once", order_key="key", idempotency_key="event")

    restore(backup, world)

    assert inputs_run(world) == [100, "once", 0]


def test_two_lost_queues_with_the_same_ids_are_both_restored(world, backup):
    other = Side(world.clock)
    ids = append(backup.queue(), 2)
    world.clock.advance(1)
    assert append(other.queue(), 2, 2) == ids
    replace(world)

    restore(backup, world)
    restore(other, world)

    assert inputs_run(world) == [100, 0, 1, 2, 3]


def test_a_missing_input_keeps_the_later_tasks_out(world, backup, monkeypatch):
    # Measuring a batch would keep the input inside it.
    monkeypatch.setattr("buquet.client.submit.append._is_full", lambda it: len(it.tasks) == 2)
    backup.queue().submit("ok", "x" * 70_000, order_key="key")
    append(backup.queue(), 3)
    backup.store.delete([each.key for each in walk(backup.store, keys.PAYLOADS)])
    replace(world)

    assert restore(backup, world).errors
    assert unfinished(world) == [100]


def test_a_dry_run_counts_the_tasks_and_appends_none(world, backup):
    append(backup.queue(), 5)
    replace(world)
    before = world.state()

    report = restore(backup, world, dry_run=True)

    assert (report.appended, report.conflicts, world.state()) == ({"key": 5}, [], before)
    assert report.objects >= 3


@pytest.mark.parametrize("is_key_in_use", [False, True])
def test_a_repeat_revives_no_appended_task_that_was_pruned(world, backup, is_key_in_use):
    append(backup.queue(), 3)
    replace(world)
    backup.store.put(keys.batch_key(sequences.first_batch_id("damaged")), b"?")
    assert restore(backup, world).errors  # so the next copy compares everything again
    world.worker().drain()
    prune(world)
    if is_key_in_use:
        replace(world)

    report = restore(backup, world)

    assert (report.appended, report.conflicts) == ({}, [])
    assert [task.input for task in world.queue().list()] == [100] * is_key_in_use


def test_a_repeat_does_not_append_tasks_that_were_copied_and_pruned(world, backup):
    append(backup.queue(), 3)
    world.clock.advance(minutes=1)
    restore(backup, world)
    world.finish_all()
    prune(world)
    replace(world)

    assert restore(backup, world).appended == {}
    assert unfinished(world) == [100]


def test_a_sequence_that_went_on_and_pruned_the_backups_tasks_does_not_get_them(world, backup):
    ids = append(world.queue(), 2)
    world.queue().copy_to(backup.queue())
    world.finish_all()
    replace(world)
    prune(world)

    report = restore(backup, world)

    assert (report.left_out, unfinished(world)) == ({"key": ids}, [100])


def test_two_restores_at_once_append_each_task_once(world, backup, monkeypatch):
    append(backup.queue(), 5)
    replace(world)
    append_all = LostSequences._append

    def overtaken(self, originals):
        monkeypatch.setattr(LostSequences, "_append", append_all)
        backup.queue().copy_to(world.queue())
        append_all(self, originals)

    monkeypatch.setattr(LostSequences, "_append", overtaken)
    restore(backup, world)

    assert inputs_run(world) == [100, *range(5)]


def test_a_killed_restore_is_finished_by_the_next():
    for number in count(1):
        world = Side()
        backup = Side(world.clock)
        append(backup.queue(), 4)
        replace(world)
        store = FaultyStore(world.store)
        store.fail_before(number, Crash())
        with suppress(Crash):
            backup.queue().copy_to(world.queue(store))
        world.worker().drain()

        assert restore(backup, world).conflicts == []
        world.finish_all()
        assert [world.queue().get(each).input for each in world.runs] == [100, *range(4)]
        if len(store.calls) < number:
            break


def test_a_repeat_without_a_record_continues_after_the_last_appended_task(world, backup):
    append(backup.queue(), 3)
    backup.queue().submit("unserved", 3, order_key="key")
    replace(world)
    restore(backup, world)
    world.store.delete([keys.LAST_COPY])
    world.worker().drain()
    prune(world)

    report = restore(backup, world)

    assert (report.appended, report.conflicts, unfinished(world)) == ({}, [], [3])


def run_copy(monkeypatch, source, target):
    queues = {"memory:source": source.queue(), "memory:target": target.queue()}
    monkeypatch.setattr(command, "_open", lambda _, url, __: nullcontext(queues[url]))
    done = CliRunner().invoke(app, ["copy", *queues])
    return done.exit_code, " ".join(done.output.split())


def test_the_command_names_the_keys_of_added_and_left_out_tasks(world, backup, monkeypatch):
    append(backup.queue(), 3)
    replace(world, 2)

    code, output = run_copy(monkeypatch, world, backup)
    assert code == 1
    assert "leave out 2 unfinished tasks with the order key 'key' (2)." in output

    code, output = run_copy(monkeypatch, backup, world)
    assert code == 0
    assert "Added 3 unfinished tasks with the order key 'key' (3)." in output


def test_the_manuals_remedy_runs_each_task_once(world, backup, monkeypatch):
    ids = append(backup.queue(), 3)
    backup.queue().submit("ok", "dependent", depends_on=ids[-1])
    backup.queue().submit("ok", "other")
    world.clock.advance(days=1)
    replace(world)
    manual = (Path(__file__).parents[2] / "docs/moving.md").read_text()
    [remedy] = re.findall(r"```python\n([^`]*left_out[^`]*)```", manual)
    queues = {"sqlite:///backup.db": backup.queue(), "sqlite:///queue.db": world.queue()}
    monkeypatch.setattr("buquet.connect", queues.get)

    for _ in range(2):
        exec(remedy, {})

    ran = inputs_run(world)
    ran.remove("other")
    assert ran == [100, 0, 1, 2]
