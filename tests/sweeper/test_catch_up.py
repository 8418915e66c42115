"""A sweep expires an overdue backlog last, and only if no other process is doing so."""

from datetime import timedelta

import pytest

from buquet import Queue, StoreAccessDenied, StoreUnavailable, Sweeper, TaskStatus
from buquet.core import keys, overdue
from buquet.events.hooks import MAX_TASKS_AWAITING_HOOKS
from buquet.ledger.lock import Lock
from buquet.store import MemoryStore
from buquet.store.sqlite import SqliteStore
from buquet.sweeper import catch_up
from buquet.sweeper.sweeper import sweeper_for_command
from buquet.testing import FakeClock, FaultyStore

ORDINARY = 5
BACKLOG = 12
LOCK_KEY = keys.lock_key("catch-up")


@pytest.fixture(autouse=True)
def small_threshold(monkeypatch):
    monkeypatch.setattr(overdue, "MAX_ORDINARY_WEIGHT", ORDINARY)


@pytest.fixture(params=["threads", "transactions"])
def queue(request, tmp_path):
    clock = FakeClock()
    has_threads = request.param == "threads"
    store = MemoryStore(clock) if has_threads else SqliteStore(tmp_path / "queue.db", clock=clock)
    store.shares_commits = not has_threads
    with Queue(FaultyStore(store)) as queue:
        yield queue


def submit_late(queue, count, *, minutes=60, size=1):
    tasks = []
    for _ in range(count):
        tasks += queue.submit_many([("job", 0, {"ttl": 1})] * size)
    queue.store.clock.advance(minutes=minutes)
    return tasks


def fail_calls(queue, monkeypatch, method, error, should_fail):
    original = getattr(queue.store, method)

    def call(*arguments, **options):
        if should_fail(*arguments, **options):
            raise error
        return original(*arguments, **options)

    monkeypatch.setattr(queue.store, method, call)


@pytest.mark.parametrize("count", [ORDINARY - 1, BACKLOG])
def test_lone_sweep_expires_everything_and_recent_deadlines_first(queue, count):
    submit_late(queue, count)
    [recent] = submit_late(queue, 1, minutes=1)
    expired = []
    queue.on_expired(expired.append)

    report = Sweeper(queue, threads=1).sweep_once()

    assert (report.expired, report.visited, report.backlog) == (count + 1, count + 1, {})
    assert expired[0].id == recent.id
    assert [task.expiry_reason for task in expired] == ["no worker"] * (count + 1)
    assert any(call.key == LOCK_KEY for call in queue.store.calls) == (count == BACKLOG)


def test_sweep_leaves_the_backlog_to_the_holder_until_the_lock_lapses(queue):
    submit_late(queue, BACKLOG)
    submit_late(queue, 1, minutes=1)
    Lock(queue.ledger, "catch-up").try_acquire(catch_up.LOCK_LEASE)
    sweeper = sweeper_for_command(queue)

    report = sweeper.sweep_once()

    assert (report.expired, report.backlog["job"].late, report.backlog["job"].ready) == (
        1,
        BACKLOG,
        0,
    )
    assert f"catching up on about {BACKLOG} overdue" in sweeper.describe_unfinished(report)

    queue.store.clock.advance(minutes=1)
    report = sweeper.sweep_once()

    assert (report.expired, sweeper.describe_unfinished(report)) == (BACKLOG, "")


def test_full_sweep_ignores_the_lock(queue):
    submit_late(queue, BACKLOG)
    Lock(queue.ledger, "catch-up").try_acquire(catch_up.LOCK_LEASE)

    assert Sweeper(queue).sweep_once(full=True).expired == BACKLOG


@pytest.mark.parametrize("method", ["get", "put"])
def test_refused_lock_does_not_stop_expiry(queue, monkeypatch, method):
    submit_late(queue, BACKLOG)
    error = StoreAccessDenied("No.")
    fail_calls(queue, monkeypatch, method, error, lambda key, *_, **__: key == LOCK_KEY)

    report = Sweeper(queue).sweep_once()

    assert (report.expired, report.errors) == (BACKLOG, 0)


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[]",
        b'{"until": "2999-01-01T00:00:00Z"}',
    ],
)
def test_damaged_lock_or_wrong_clock_does_not_stop_expiry(queue, body):
    submit_late(queue, BACKLOG)
    queue.store.put(LOCK_KEY, body)

    assert Sweeper(queue).sweep_once().expired == BACKLOG


@pytest.mark.parametrize("method", ["get", "put"])
def test_batch_that_keeps_failing_is_counted_once_and_blocks_no_other(queue, monkeypatch, method):
    broken, *_ = submit_late(queue, BACKLOG)
    error = StoreAccessDenied("No.")
    fail_calls(queue, monkeypatch, method, error, lambda key, *_, **__: broken.batch_id in key)

    report = Sweeper(queue).sweep_once()

    assert (report.expired, report.errors) == (BACKLOG - 1, 1)


def test_recent_backlog_expires_although_old_entries_cannot_be_listed(queue, monkeypatch):
    submit_late(queue, BACKLOG, minutes=3)
    start = keys.ready_minute_prefix(0)
    error = StoreUnavailable("Timed out.")
    fail_calls(queue, monkeypatch, "list", error, lambda _, after="", **__: after == start)

    report = Sweeper(queue).sweep_once()

    assert (report.expired, report.errors) == (BACKLOG, 1)


def test_catch_up_releases_fallbacks_and_counts_the_tasks_that_remain(queue):
    late, _live = queue.submit_many([("job", 0, {"ttl": 1}), ("job", 0)])
    fallback = queue.submit("fallback", 0, depends_on=late, on_dependency_failure="run")
    submit_late(queue, BACKLOG, minutes=24 * 60)

    report = Sweeper(queue).sweep_once()

    assert not queue.get(fallback.id).is_waiting
    assert {name: each.ready for name, each in report.backlog.items()} == {"job": 1, "fallback": 1}


@pytest.mark.parametrize(("count", "size"), [(150, 1), (8, 30)])
def test_stop_calls_the_few_remaining_hooks_and_releases_the_lock(queue, count, size):
    submit_late(queue, count, size=size)
    stop = queue.store.clock.event()
    hooked_ids = []

    @queue.on_expired
    def stop_sweep(task):
        hooked_ids.append(task.id)
        stop.set()

    report = Sweeper(queue).sweep_once(stop=stop)

    assert report.expired == len(hooked_ids) <= MAX_TASKS_AWAITING_HOOKS
    assert sorted(hooked_ids) == sorted(task.id for task in queue.list(TaskStatus.EXPIRED))
    assert Sweeper(queue).sweep_once().expired == count * size - report.expired


@pytest.mark.parametrize("queue", ["transactions"], indirect=True)
@pytest.mark.parametrize(("seconds", "largest"), [(0, MAX_TASKS_AWAITING_HOOKS), (1, 4)])
def test_transactions_grow_only_while_they_are_quick(queue, monkeypatch, seconds, largest):
    submit_late(queue, 130)
    commit_many = queue.store.commit_many
    sizes = []

    def commit_slowly(changes):
        sizes.append(len(changes))
        queue.store.clock.advance(timedelta(seconds=seconds))
        return commit_many(changes)

    monkeypatch.setattr(queue.store, "commit_many", commit_slowly)

    Sweeper(queue).sweep_once()

    assert max(sizes) == largest
