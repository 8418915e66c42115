"""A writer that hangs for longer than anybody would believe loses no task.

These tests check guarantee 2 in docs/guarantees.md.
"""

from collections.abc import Callable
from contextlib import suppress

import pytest

from buquet import StoreUnavailable
from buquet.client.submit import build
from buquet.core import index
from buquet.core.keys import minute_of, parse_entry
from buquet.handlers import resolve
from buquet.ledger.ledger import Ledger
from buquet.store import Conflict, Stored
from buquet.testing import Crash, FaultyStore
from tests.simulation.faults.planting import skip
from tests.support.helpers import World, work
from tests.support.planted_faults import caught


class Held(FaultyStore):
    """Has the process stopped, as by SIGSTOP, when all is ready for the decision to be sent."""

    def __init__(self, world: World) -> None:
        super().__init__(world.store)
        self.world = world
        self.was_held = False

    def put(
        self, key: str, body: bytes, *, if_match: str | None = None, if_absent: bool = False
    ) -> str | Conflict:
        if body and not self.was_held:
            self.was_held = True
            self.world.clock.advance(hours=2)
            self.world.sweeper().sweep_once()  # it takes the entry for a stray
        return super().put(key, body, if_match=if_match, if_absent=if_absent)


def test_a_submit_held_for_hours_between_its_check_and_its_write_is_found_all_the_same() -> None:
    world = World()

    task = world.queue(Held(world)).submit("ok", 1)

    [key] = world.ready()
    entry = parse_entry(key)
    assert entry is not None
    assert entry.minute == minute_of(world.clock.now())  # pollers do not look far back
    work(world.worker())
    assert world.runs == [task.id]


def test_stalled_submit_is_stored_even_if_moving_its_entry_fails(
    caplog: pytest.LogCaptureFixture,
) -> None:
    world = World()
    store = Held(world)
    store.fail_before(2, StoreUnavailable("No route."))

    task = world.queue(store).submit("ok", 1)

    assert "may take up to an hour to find batch" in caplog.text
    work(world.worker())
    assert world.runs == [task.id]


def test_a_submit_that_is_held_before_it_is_sent_stores_nothing() -> None:
    world = World()
    queue = world.queue()
    facts = queue.ledger.facts()
    world.clock.advance(minutes=6)
    batch = build.batch([build.item(0, "ok", 1)], [resolve.terms({}, facts.now)], facts, 7)

    with pytest.raises(StoreUnavailable, match="suspended"):
        queue.ledger.create(batch, facts)

    assert world.batches() == []


def test_task_is_found_after_stalled_replay() -> None:
    world = World()
    task = world.queue().submit("ok", 1)
    world.queue(seed=2).cancel(task.id)

    world.queue(Held(world), seed=3).replay(task.id)

    assert world.missing_entries() == set()
    work(world.worker())
    assert world.runs == [task.id]


def entry_minutes(world: World) -> list[int]:
    """Return the minutes of the entries that the stored batches need."""
    return [index.entry_of(batch).minute for batch in world.batches() if batch.unfinished]


def cancelled_task(world: World) -> str:
    task = world.queue().submit("ok", 1)
    world.queue(seed=2).cancel(task.id)
    return task.id


def test_stalled_commit_moves_its_entry_to_where_polls_list() -> None:
    world = World()
    task_id = cancelled_task(world)

    world.queue(Held(world), seed=3).replay(task_id)

    assert entry_minutes(world) == [minute_of(world.clock.now())]
    assert world.missing_entries() == set()


class HeldAndCutOff(Held):
    """After the stop, every further write of a batch fails."""

    def put(
        self, key: str, body: bytes, *, if_match: str | None = None, if_absent: bool = False
    ) -> str | Conflict:
        if key.startswith("tasks/") and self.was_held:
            raise StoreUnavailable("No route.")
        return super().put(key, body, if_match=if_match, if_absent=if_absent)


def test_stalled_commit_keeps_its_entry_even_if_moving_it_fails(
    caplog: pytest.LogCaptureFixture,
) -> None:
    world = World()
    task_id = cancelled_task(world)

    world.queue(HeldAndCutOff(world), seed=3).replay(task_id)

    assert "may take up to an hour to find batch" in caplog.text
    assert world.missing_entries() == set()


class HeldAndOvertaken(Held):
    """After the stop, another process changes the batch just before its entry is moved."""

    was_overtaken = False

    def put(
        self, key: str, body: bytes, *, if_match: str | None = None, if_absent: bool = False
    ) -> str | Conflict:
        if key.startswith("tasks/") and self.was_held and not self.was_overtaken:
            self.was_overtaken = True
            ledger = self.world.queue(seed=4).ledger
            [batch] = self.world.batches()
            loaded = ledger.load(batch.id)
            ledger.commit(loaded, loaded.batch, ledger.facts())
        return super().put(key, body, if_match=if_match, if_absent=if_absent)


@pytest.mark.parametrize("action", ["submit", "replay"])
def test_stalled_writer_moves_its_entry_even_after_losing_a_race(action: str) -> None:
    world = World()
    store = HeldAndOvertaken(world)
    queue = world.queue(store, seed=3)

    if action == "submit":
        queue.submit("ok", 1)
    else:
        queue.replay(cancelled_task(world))

    assert store.was_overtaken
    assert entry_minutes(world) == [minute_of(world.clock.now())]


class HeldAfterItsRead(FaultyStore):
    """Has the process stopped when it has read a batch; meanwhile another changes that."""

    def __init__(self, world: World, change: Callable[[], object]) -> None:
        super().__init__(world.store)
        self.world, self.change = world, change

    def get(self, key: str, *, unless: str | None = None) -> Stored | None:
        found = super().get(key, unless=unless)
        if key.startswith("tasks/"):
            self.change()
            self.world.clock.advance(hours=2)
        return found


def test_stalled_sweeper_does_not_delete_new_entry_as_abandoned() -> None:
    world = World()
    early = FaultyStore(world.store)
    early.die_before(2)
    with suppress(Crash):
        world.queue(early).submit("ok", 1)
    store = HeldAfterItsRead(world, lambda: world.queue().submit("ok", 1))  # the very same ids

    world.sweeper(world.queue(store, seed=3)).sweep_once()

    assert len(world.batches()) == 1
    assert world.missing_entries() == set()


def test_stalled_listing_deletes_no_needed_index_entry() -> None:
    world = World()
    task = world.queue().submit("ok", 1)
    world.give_object(task)
    early = FaultyStore(world.store)
    early.die_before(3)
    with suppress(Crash):
        world.queue(early, seed=2).cancel(task.id)
    store = HeldAfterItsRead(world, lambda: world.queue(seed=3).cancel(task.id))

    list(world.queue(store, seed=4).list("cancelled"))

    assert world.missing_entries() == set()
    assert [each.id for each in world.queue().list("cancelled")] == [task.id]


PLANTED_FAULTS = [
    caught(
        "a writer that was held up does not write its entries once more",
        Ledger._rewrite_entries,
        skip,
        test_stalled_commit_keeps_its_entry_even_if_moving_it_fails,
    ),
    caught(
        "a commit that was held up is not brought forward",
        Ledger._try_to_move_entry_to_now,
        skip,
        test_stalled_commit_moves_its_entry_to_where_polls_list,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault):
    fault.assert_fails_its_test(request)
