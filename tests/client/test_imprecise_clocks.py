"""On S3 each process knows the time only to within a second, so others may seem to act ahead."""

from datetime import timedelta

import pytest

from buquet import RescheduleError, TaskStatus
from buquet.cli.output import lists
from buquet.core import timing
from buquet.core.transitions import KEPT_REVISIONS
from buquet.dashboard import Dashboard
from buquet.testing import FaultyStore
from tests.dashboard.browser import Browser

ZERO, HOUR = timedelta(0), timedelta(hours=1)


class Imprecise(FaultyStore):
    """A connection whose idea of the store's time is off by some seconds."""

    def __init__(self, store, error):
        super().__init__(store)
        self.error = timedelta(seconds=error)

    def now(self):
        return super().now() + self.error

    def latest(self):
        return self.now() + timedelta(seconds=0.5)


@pytest.fixture
def ahead(world):
    return world.queue(Imprecise(world.store, 0.5), seed=2)


@pytest.fixture
def behind(world):
    return world.queue(Imprecise(world.store, -0.5), seed=3)


@pytest.mark.parametrize("on_conflict", ["raise", "return", "replace", "debounce"])
@pytest.mark.parametrize(("key", "input"), [(True, 1), ("key", 1), ("key", 2)])
def test_a_key_is_free_as_soon_as_its_task_has_ended(world, behind, key, input, on_conflict):
    old = world.queue().submit("ok", 1, unique=key)
    world.worker().drain()

    new = behind.submit("ok", input, unique=key, on_conflict=on_conflict)

    assert not new.is_duplicate
    world.worker().drain()
    assert world.runs == [old.id, new.id]


RESERVING = [{"unique": "k", "unique_for": HOUR}, {"idempotency_key": "k", "idempotency_ttl": HOUR}]


@pytest.mark.parametrize("options", RESERVING)
def test_a_reserved_key_is_reserved_from_the_end_of_its_task(world, behind, options):
    old = world.queue().submit("ok", 1, **options)
    world.worker().drain()

    assert behind.submit("ok", 1, **options).id == old.id
    world.clock.advance(hours=1, seconds=1)
    assert behind.submit("ok", 1, **options).id != old.id


def test_idempotency_key_with_zero_ttl_is_free_immediately(world, behind):
    old = world.queue().submit("ok", 1, idempotency_key="k", idempotency_ttl=ZERO)
    world.worker().drain()

    assert behind.submit("ok", 1, idempotency_key="k", idempotency_ttl=ZERO).id != old.id


@pytest.mark.parametrize("options", RESERVING)
def test_a_key_is_reserved_for_its_last_task_whatever_the_clocks_said(world, ahead, options):
    ahead.submit("ok", 1, unique="k")
    world.worker(ahead).drain()
    last = world.queue().submit("ok", 2, unique="k")
    world.worker().drain()

    assert world.queue().submit("ok", 2, **options).id == last.id


@pytest.mark.parametrize("reschedules", [1, KEPT_REVISIONS])
def test_a_key_is_reserved_for_an_earlier_task_that_was_replayed(world, reschedules):
    queue, worker = world.queue(), world.worker()
    first = queue.cancel(queue.submit("again", 1, unique="k", idempotency_scope="all").id)
    queue.submit("ok", 2, unique="k", idempotency_scope="all")
    worker.drain()

    @worker.task("again")
    def again(input, context):
        if context.task.reschedule_count < reschedules:
            raise RescheduleError(1)

    queue.replay(first.id)
    worker.drain(retries=True)

    assert queue.submit("again", 1, idempotency_key="k", idempotency_scope="all").id == first.id


@pytest.mark.parametrize("burst", [False, True], ids=["drain", "burst"])
def test_a_short_run_takes_the_tasks_that_were_submitted_before_it(world, ahead, behind, burst):
    task = ahead.submit("ok", 1)
    worker = world.worker(behind, threads=1)

    worker.run(burst=True) if burst else worker.drain()

    assert world.runs == [task.id]


def test_a_short_run_does_not_wait_for_a_delayed_task(world, behind):
    behind.submit("ok", 1, delay=timedelta(seconds=1))
    begun = world.clock.now()

    world.worker(behind).drain()

    assert (world.runs, world.clock.now()) == ([], begun)


def test_a_task_that_was_just_submitted_is_ready(ahead, behind):
    ahead.submit("ok", 1)
    ahead.submit("ok", 2, delay=timedelta(seconds=1))

    backlog = behind.stats().unfinished["ok"]

    assert (backlog.ready, backlog.scheduled, backlog.oldest_due_at) == (1, 1, behind.now())


@pytest.mark.parametrize("status", [TaskStatus.PENDING, TaskStatus.CANCELLED])
def test_a_task_that_was_just_submitted_has_waited_for_no_time(ahead, behind, status):
    task = ahead.submit("ok", 1)
    if status is TaskStatus.CANCELLED:
        task = behind.cancel(task.id)

    assert timing.waited(task, behind.now()) == ZERO


def test_views_show_no_change_in_the_future(ahead, behind, capsys):
    pending, cancelled = (ahead.submit("ok", number) for number in range(2))
    behind.cancel(cancelled.id)
    browser = Browser(Dashboard(behind, token="token", is_local=True))
    browser.send("GET", "/?token=token")

    lists.show_list([pending], behind.now(), lists.Layout.TABLE)
    paths = [f"/queue/tasks{end}" for end in ("", f"/{pending.id}", f"/{cancelled.id}")]
    shown = [capsys.readouterr().out, *(browser.open(path).text for path in paths)]

    assert "due now" in shown[0]
    assert [each for each in shown[:3] if "in 1s" in each] == []
    assert "cancelled after 0ms" in shown[3]
