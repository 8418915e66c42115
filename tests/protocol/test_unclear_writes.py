"""A write whose answer is lost, or is a refusal of what had got through, is settled by looking."""

import asyncio
from collections.abc import Callable
from itertools import cycle

import pytest

from buquet import RescheduleError, StoreUnavailable, StoreUnclear, SubmitUnclear, TaskStatus
from buquet.store import COMMIT_TIME_LIMIT, Conflict
from buquet.testing import FaultyStore
from tests.protocol.scenes import SCENES, Scene, handled_with
from tests.support.helpers import World, raising, work

UNCLEAR = StoreUnclear("The connection broke.")


class Echo(FaultyStore):
    """A store whose transport sends one write twice: it answers 412 to what it has just stored."""

    echo_at = 0

    def put(
        self, key: str, body: bytes, *, if_match: str | None = None, if_absent: bool = False
    ) -> str | Conflict:
        answer = super().put(key, body, if_match=if_match, if_absent=if_absent)
        return Conflict() if len(self.calls) == self.echo_at else answer


def play(
    scene: Scene, fault: Callable[[FaultyStore], None], store_type: type[FaultyStore]
) -> World:
    tasks = scene.prepare(scene.world, scene.world.queue(seed=3))
    store = store_type(scene.world.store)
    fault(store)
    scene.act(scene.world, scene.world.queue(store, seed=4), tasks)
    return scene.world


def decisions(act: str) -> list[int]:
    """The numbers of the calls in an act that put a batch."""
    scene = SCENES[act]()
    tasks = scene.prepare(scene.world, scene.world.queue(seed=3))
    store = FaultyStore(scene.world.store)
    scene.act(scene.world, scene.world.queue(store, seed=4), tasks)
    return [n for n, call in enumerate(store.calls, 1) if call.op == "put" and "tasks/" in call.key]


def outcome(world: World) -> list[tuple[str, str, int]]:
    return sorted(
        (task.task_type, str(task.status), task.attempt)
        for batch in world.batches()
        for task in batch.tasks
    )


def set_echo(store: FaultyStore, n: int) -> None:
    assert isinstance(store, Echo)
    store.echo_at = n


FAULTS: dict[str, tuple[type[FaultyStore], Callable[[FaultyStore, int], None]]] = {
    "stored, answer lost": (FaultyStore, lambda store, n: store.fail_after(n, UNCLEAR)),
    "not stored, answer lost": (FaultyStore, lambda store, n: store.fail_before(n, UNCLEAR)),
    "stored, answered 412": (Echo, set_echo),
}


@pytest.mark.parametrize(
    ("act", "fault"),
    [
        # `make test` takes each act with one of the faults, in turn.
        pytest.param(act, fault, marks=() if fault == quick else pytest.mark.long)
        for act, quick in zip(SCENES, cycle(FAULTS))
        if act != "heartbeat"
        for fault in FAULTS
    ],
)
def test_unclear_response_does_not_change_outcome_of_an_action(act: str, fault: str) -> None:
    store_type, plant = FAULTS[fault]
    expected = outcome(play(SCENES[act](), lambda store: None, FaultyStore))

    for n in decisions(act):
        world = play(SCENES[act](), lambda store, n=n: plant(store, n), store_type)  # type: ignore[misc]

        assert outcome(world) == expected
        assert world.missing_entries() == set()


def test_a_handler_runs_once_though_the_answer_to_its_claim_was_lost() -> None:
    world = World()
    task = world.queue().submit("ok", 1)
    store = FaultyStore(world.store)
    worker = world.worker(world.queue(store))
    claim = 5  # heartbeat, what is paused, poll, read, claim
    store.fail_after(claim, UNCLEAR)

    work(worker)

    assert store.calls[claim - 1].op == "put"
    assert world.runs == [task.id]
    assert world.statuses()[task.id] == "completed"


def test_task_runs_once_after_claim_that_could_not_be_verified() -> None:
    world = World()
    task = world.queue().submit("ok", 1)
    store = FaultyStore(world.store)
    worker = world.worker(world.queue(store))
    store.fail_after(5, UNCLEAR)
    store.fail_before(6, StoreUnavailable("No route."))

    work(worker)
    assert world.statuses()[task.id] == "running"
    world.clock.advance(seconds=6)
    work(worker)

    assert world.statuses()[task.id] == "completed"
    assert world.runs == [task.id]


@pytest.mark.parametrize("is_stored", [True, False])
def test_a_submit_without_an_answer_says_so_and_carries_the_id(is_stored: bool) -> None:
    world = World()
    store = FaultyStore(world.store)
    (store.fail_after if is_stored else store.fail_before)(1, StoreUnclear("The disk is odd."))

    with pytest.raises(SubmitUnclear, match="The disk is odd") as caught:
        world.queue(store).submit("ok", 1)

    (task_id,) = caught.value.task_ids
    assert task_id in str(caught.value)
    assert set(world.statuses()) == ({task_id} if is_stored else set())


def test_a_submit_that_is_sent_again_while_its_task_runs_changes_nothing() -> None:
    world, first = submitted()

    def send_again(input: object) -> None:
        world.store.put(*first)

    handled_with(send_again)(world, world.queue(seed=2), [])

    assert set(world.statuses().values()) == {TaskStatus.COMPLETED}
    world.finish_all()
    assert world.ready() == []


@pytest.mark.parametrize("hours", [0, 2])
def test_a_submit_that_is_sent_again_after_its_task_has_ended_brings_nothing_back(
    hours: int,
) -> None:
    world, first = submitted()
    work(world.worker())
    world.clock.advance(hours=hours)

    world.store.put(*first)
    work(world.worker())
    world.sweeper().sweep_once()

    assert len(world.runs) == 1
    assert set(world.statuses().values()) == {TaskStatus.COMPLETED}
    assert world.ready() == []


def test_a_submit_that_is_sent_again_after_its_task_was_rescheduled_does_not_run_it_early() -> None:
    world, first = submitted()
    handled_with(raising(RescheduleError(3600)))(world, world.queue(seed=2), [])

    world.store.put(*first)
    work(world.worker())
    assert world.runs == []
    world.clock.advance(hours=1)
    work(world.worker())

    assert len(world.runs) == 1
    assert world.ready() == []


def submitted() -> tuple[World, tuple[str, bytes]]:
    """A world with one task, and the write that submitted it."""
    world = World()
    world.queue().submit("ok", 1)
    [key] = world.ready()
    stored = world.store.get(key)
    assert stored is not None
    return world, (key, stored.body)


@pytest.mark.parametrize("error", [FileNotFoundError, SystemExit, asyncio.CancelledError])
def test_an_observer_that_raises_does_not_fail_the_write(
    error: type[BaseException],
    caplog: pytest.LogCaptureFixture,
) -> None:
    world = World()
    queue = world.queue()

    def fail(*_: object) -> None:
        raise error("the folder of the metrics is gone")

    queue.ledger.observers.append(fail)

    task = queue.submit("ok", 1)

    assert world.statuses() == {task.id: "pending"}
    assert "the folder of the metrics is gone" in caplog.text


def test_ctrl_c_while_notifying_observers_is_not_lost() -> None:
    world = World()
    queue = world.queue()
    told: list[object] = []

    def interrupted(_: object) -> None:
        raise KeyboardInterrupt

    queue.ledger.observers += [interrupted, told.append]

    with pytest.raises(KeyboardInterrupt):
        queue.submit("ok", 1)

    assert len(told) == 1


def test_a_submit_that_was_refused_leaves_no_task_behind() -> None:
    world = World()
    store = FaultyStore(world.store)
    store.fail_before(1, StoreUnavailable("Slow down."))

    with pytest.raises(StoreUnavailable):
        world.queue(store).submit("ok", 1)
    work(world.worker())

    assert world.batches() == []
    assert world.runs == []
    world.clock.advance(hours=2)
    world.sweeper().sweep_once()
    assert world.ready() == []


@pytest.mark.parametrize("options", [{"unique": "key"}, {"order_key": "key"}])
@pytest.mark.parametrize("has_batch", [False, True])
def test_a_submit_that_wakes_up_without_a_network_is_unclear(world, options, has_batch):
    class Suspended(FaultyStore):
        def commit(self, change):
            super().commit(change)
            world.clock.advance(COMMIT_TIME_LIMIT + 1)
            for later in range(1, 10):
                self.fail_before(len(self.calls) + later, StoreUnavailable("No network."))
            raise UNCLEAR

    queue = world.queue()
    if has_batch:
        queue.cancel(queue.submit("ok", **options).id)

    with pytest.raises(SubmitUnclear) as raised:
        world.queue(Suspended(world.store), seed=2).submit("ok", **options)

    assert [task.id for task in queue.list("pending")] == list(raised.value.task_ids)


def test_an_ordered_submit_is_unclear_if_its_overdue_write_may_have_arrived_late(world):
    class Suspended(FaultyStore):
        delayed = None

        def commit(self, change):
            self.delayed = change
            raise UNCLEAR

        def get(self, key, **options):
            found = super().get(key, **options)
            if self.delayed:
                world.store.commit(self.delayed)
                world.clock.advance(COMMIT_TIME_LIMIT + 1)
                self.fail_before(len(self.calls) + 1, StoreUnavailable("No network."))
            return found

    with pytest.raises(SubmitUnclear, match="whether it exists with your input") as raised:
        world.queue(Suspended(world.store), seed=2).submit("ok", order_key="key")

    assert [task.id for task in world.queue().list()] == list(raised.value.task_ids)
