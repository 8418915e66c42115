"""How a change wins against workers that keep rewriting its batch, and what that costs."""

from datetime import timedelta
from itertools import count

import pytest
from attrs import evolve

from buquet import Contention, RetryableError, StoreAccessDenied, Task, TaskStatus
from buquet.core.keys import CONTROL, batch_key
from buquet.core.records import MIN_CHANGE_NOTE_SPAN, Control
from buquet.store import Change, Conflict
from buquet.testing import FaultyStore
from buquet.testing.clock import START
from tests.support.helpers import World


class Busy(FaultyStore):
    """A store in which a worker retries a task before each commit, unless a note stops it."""

    def __init__(self, world: World, *, seconds_per_commit: float = 0.01, ignores_notes: int = 0):
        super().__init__(world.store)
        self.world = world
        self.seconds_per_commit = seconds_per_commit
        self.ignores_notes = ignores_notes
        """How many more tasks the worker starts in spite of a note."""
        self.commits = 0
        self.control = world.queue(seed=2).ledger.control
        self.worker = world.worker()
        self.worker.task("flap")(self._flap)

    def _flap(self, _input: object) -> None:
        raise RetryableError("again", delay=0.001)

    def commit(self, change: Change) -> str | Conflict:
        if change.key != CONTROL:
            self.commits += 1
            self.world.clock.advance(seconds=self.seconds_per_commit)
            self._let_worker_write(change.key)
        return super().commit(change)

    def _let_worker_write(self, key: str) -> None:
        control, now = self.control.read(), self.world.clock.now()
        noted = (each for each in control.change_notes if control.change_note_left(each, now))
        if key in map(batch_key, noted):
            if not self.ignores_notes:
                return
            self.ignores_notes -= 1
        self.worker.drain()


@pytest.fixture
def task(world: World) -> Task:
    return world.queue().submit("flap", None, max_retries=1000)


@pytest.mark.parametrize(
    "settings",
    [{}, {"ignores_notes": 25}, {"seconds_per_commit": 7}],
    ids=["plain", "many results are left", "a try outlasts the usual note"],
)
def test_a_change_wins_against_a_worker_and_leaves_no_note(world, task, settings):
    store = Busy(world, **settings)

    cancelled = world.queue(store, seed=3).cancel(task.id)

    assert cancelled.status is TaskStatus.CANCELLED
    assert store.commits == 4 + settings.get("ignores_notes", 0)
    assert store.control.read().change_notes == {}


def test_a_change_gives_up_on_workers_that_ignore_notes(world, task):
    store = Busy(world, ignores_notes=1000)

    with pytest.raises(Contention, match="Nothing was written"):
        world.queue(store, seed=3).cancel(task.id)

    assert world.clock.now() - START < timedelta(seconds=32)
    assert store.control.read().change_notes == {}


def test_a_process_that_may_not_write_notes_still_retries(world, task):
    class Restricted(Busy):
        def commit(self, change: Change) -> str | Conflict:
            if change.key == CONTROL:
                raise StoreAccessDenied("denied")
            is_calm = self.commits >= 6
            return self.store.commit(change) if is_calm else super().commit(change)

    cancelled = world.queue(Restricted(world), seed=3).cancel(task.id)

    assert cancelled.status is TaskStatus.CANCELLED


def test_a_retry_sees_what_was_written_during_its_wait(world, task, monkeypatch):
    world.give_object(task)
    rival = world.queue(seed=2).ledger

    def rewrite() -> None:
        rival.move_entry_to_now(rival.load(task.batch_id))

    class Contended(FaultyStore):
        commits = count()

        def commit(self, change: Change) -> str | Conflict:
            if next(self.commits) == 0:
                rewrite()
            return super().commit(change)

    monkeypatch.setattr(type(world.clock), "sleep", lambda *_: rewrite())

    cancelled = world.queue(Contended(world.store), seed=3).cancel(task.id)

    assert cancelled.status is TaskStatus.CANCELLED
    assert world.store.get(CONTROL) is None, "losses to other clients must not hold up workers"


def test_removing_a_note_keeps_other_live_notes_and_drops_ended_ones():
    ends = {"own": 5, "other": 5, "ended": -1, "before the clock was set back": 3600}
    notes = {name: START + timedelta(seconds=seconds) for name, seconds in ends.items()}

    control = evolve(Control(), change_notes=notes).without_change_note("own", START)

    assert list(control.change_notes) == ["other"]


def test_a_note_is_rewritten_only_when_half_of_it_has_passed():
    span = MIN_CHANGE_NOTE_SPAN
    noted = Control().with_change_note("batch", START, span)

    assert noted.with_change_note("batch", START + span / 3, span) is noted
    assert noted.with_change_note("batch", START + span * 2 / 3, span) != noted
