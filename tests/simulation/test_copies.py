"""A copy of a live queue has every earlier task, and a worker can finish even a killed copy."""

from collections import Counter

import pytest

from buquet.client.copy import batches, differences, order, records
from buquet.client.copy.lost_sequences import LostSequences
from buquet.core import copies, keys
from tests.simulation.copies import run_copies
from tests.simulation.restores import run_restores
from tests.simulation.witness import Violation
from tests.support.marks import heavy

pytestmark = pytest.mark.long

FAMILIES = ("seed", "features", "ordered")


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize(
    "seeds",
    [
        (0, 1, 149),
        pytest.param(range(2, 8), marks=pytest.mark.long),
        pytest.param(range(8, 500), marks=pytest.mark.heavy),
    ],
    ids=str,
)
def test_copies_are_sound(family, seeds):
    whole, killed = zip(*(run_copies(seed, family) for seed in seeds), strict=True)

    assert sum(whole) > 0
    assert sum(killed) > 0


def objects_before_the_index(patch):
    list_both = differences.Differences._list_both

    def objects_first(self, prefix):
        if prefix == keys.READY:
            early[id(self)] = list(list_both(self, keys.BATCHES))
            self._source.clock.sleep(3)  # few batches get their objects within one request
        return early.pop(id(self)) if prefix == keys.BATCHES else list_both(self, prefix)

    early = {}
    patch.setattr(differences.Differences, "_list_both", objects_first)


def dependents_first(patch):
    patch.setattr(batches.BatchCopier, "_dependencies", lambda *_: [])


def only_new_objects(patch):
    patch.setattr(batches, "compare_batches", lambda *_: batches.Verdict.SAME)


def no_later_entries(patch):
    change = batches.Change
    patch.setattr(batches, "Change", lambda *given, **more: change(*given, **more | {"add": ()}))


def schedules_first(patch):
    copy_control = records.RecordCopier.copy_control
    patch.setattr(
        records.RecordCopier,
        "copy_control",
        lambda self: [*copy_control(self), *self.copy_schedules()],
    )


def planned_runs_conflict(patch):
    patch.setattr(copies, "_compare_unrelated", lambda *_: copies.Verdict.CONFLICT)


def past_runs_stay(patch):
    patch.setattr(batches, "is_past_run", lambda *_: False)


def any_later_task_displaces(patch):
    def has_later_task(batch, task, _):
        return task.updated_at < batch.tasks[-1].created_at

    patch.setattr(copies, "_may_have_displaced", has_later_task)


def url_tells_the_queue(patch):
    patch.setattr(records, "is_same_queue", lambda *_: True)


@pytest.mark.parametrize(
    ("plant", "family", "message"),
    [
        heavy(objects_before_the_index, "seed", "is missing"),
        (only_new_objects, "seed", "older than the copy"),
        (no_later_entries, "seed", "no worker can finish"),
        heavy(schedules_first, "seed", "as planned"),
        (planned_runs_conflict, "seed", "would repeat"),
        heavy(past_runs_stay, "seed", "would repeat"),
        (any_later_task_displaces, "seed", "has displaced"),
        (url_tells_the_queue, "seed", "has deleted"),
        (dependents_first, "features", "lacks a dependency"),
        (dependents_first, "ordered", "lacks the earlier task"),
    ],
)
def test_a_planted_fault_is_found(plant, family, message, monkeypatch):
    plant(monkeypatch)

    def violation(seed):
        try:
            run_copies(seed, family)
        except Violation as error:
            return str(error)
        return ""

    assert any(message in violation(seed) for seed in range(100))  # it may break other rules too


@pytest.mark.parametrize(
    "seeds", [range(8), pytest.param(range(8, 400), marks=pytest.mark.heavy)], ids=str
)
def test_backups_and_restores_keep_order_keys_whole_and_in_order(seeds):
    seen = sum(map(run_restores, seeds), Counter())

    assert seen.keys() >= {"pruned", "restores", "killed copies", "conflicts", "appended"}


@pytest.mark.parametrize(
    ("method", "result", "rule"),
    [
        ("decide", copies.Verdict.COPY, "turn"),
        ("_blocker", None, "turn"),
        pytest.param("_make_later_batches_wait", True, "turn", marks=pytest.mark.heavy),
        ("_make_later_batches_wait", False, "conflict"),
        ("waits_for_uncopied", False, "turn"),
        ("decide", copies.Verdict.NEWER, "lost"),
        ("_append", None, "lost"),
    ],
)
def test_a_planted_fault_in_the_order_of_a_copy_is_found(method, result, rule, monkeypatch):
    owner = order.OrderGuard if hasattr(order.OrderGuard, method) else LostSequences
    monkeypatch.setattr(owner, method, lambda *_: result)

    def broken_rule(seed):
        try:
            run_restores(seed)
        except Violation as error:
            return str(error).partition(":")[0]
        return ""

    assert rule in map(broken_rule, range(100))
