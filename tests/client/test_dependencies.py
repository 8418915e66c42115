"""`depends_on`: a task starts after others, or ends because of them."""

import pickle
import sys
import threading
import traceback
from collections import Counter
from contextlib import suppress
from datetime import timedelta
from itertools import product
from uuid import UUID

import pytest

from buquet import (
    CannotReplay,
    CannotRunNow,
    InvalidOptions,
    Limit,
    PermanentError,
    Queue,
    Registry,
    StoreUnavailable,
    TaskCancelled,
    TaskExpired,
    UniqueConflict,
    UnknownDependency,
    Worker,
    connect,
)
from buquet.core import keys, transitions
from buquet.testing import Crash, FaultyStore
from tests.support.helpers import World, without_moto

DAY = timedelta(days=1)
UNKNOWN = "0741c7a8-0000-83e8-9807-1c17090f0000"


class Site(World):
    """Its handler raises what `errors` has for an input, and returns what it saw."""

    def __init__(self):
        super().__init__()
        self.errors, self.limit = {}, None

    def worker(self, queue=None, **settings):
        worker = Worker(queue or Queue(self.store), check=False, **settings)
        worker.task("ok", limit=self.limit)(self.run)
        return worker

    def run(self, input, context):
        self.runs.append(input)
        if input in self.errors:
            raise self.errors[input]
        return [each.outcome.value for each in context.dependencies[:5]]


@pytest.fixture
def site():
    return Site()


@pytest.fixture
def queue(site):
    return site.queue()


def chain(queue, length):
    tasks = []
    for number in range(length):
        tasks.append(queue.submit("ok", number, depends_on=tasks[-1:]))
    return tasks


@without_moto
def test_a_handler_fans_out_and_joins_on_one_thread(store):
    queue = Queue(store)
    tasks = Registry()
    tasks.bind(queue)

    @tasks.task("square", max_retries=7)
    def square(number):
        return number**2

    @tasks.task("gather", priority=100, max_retries=9)
    def gather(context):
        return [each.result() for each in context.dependencies]

    @tasks.task("plan")
    def plan(context):
        parts = square.submit_many([{"number": number} for number in range(4)])
        last = square.using(depends_on=context.task).submit(9)
        return gather.using(depends_on=[last.id, *parts[::-1], last]).submit().id

    first = plan.submit()
    Worker(queue, tasks, threads=1, check=False).run(burst=True)

    joined = queue.get(queue.get(first.id).result())
    assert joined.result() == [81, 9, 4, 1, 0, 81]
    assert (joined.max_retries, joined.attempt) == (9, 1)


def test_immediate_mode_runs_a_chain():
    queue = connect("memory:", immediate=True)
    Site().worker(queue)

    assert [task.result() for task in chain(queue, 2)] == [[], ["completed"]]


def test_a_task_waits_through_a_retry_and_can_not_be_hurried(site, queue):
    site.errors[0] = OSError()
    first, second = chain(queue, 2)

    site.worker().drain()

    waiting = queue.get(second.id)
    assert (waiting.status, waiting.is_waiting, waiting.depends_on) == (
        "pending",
        True,
        (first.id,),
    )
    with pytest.raises(CannotRunNow, match="dependencies"):
        transitions.run_now(waiting, queue.ledger.facts())
    site.errors.clear()
    site.finish_all()
    assert site.runs == [0, 0, 1]


def fail(site, queue, task):
    site.errors[task.input] = PermanentError("no")
    site.worker().drain()


def lose_worker(site, queue, task):
    store = FaultyStore(site.store)
    worker = Worker(Queue(store), check=False)
    worker.task("ok")(lambda _: store.die_before(len(store.calls) + 1))
    with suppress(Crash):
        worker.drain()
    site.clock.advance(seconds=61)
    site.sweeper().sweep_once()


def expire(site, queue, task):
    site.clock.advance(seconds=101)
    site.sweeper().sweep_once()


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(
    ("end", "outcome", "status"),
    [
        (fail, "failed", "cancelled"),
        (lose_worker, "failed", "cancelled"),
        (lambda site, queue, task: queue.cancel(task.id), "cancelled", "cancelled"),
        (expire, "expired", "expired"),
    ],
)
def test_every_final_status_propagates_to_dependents_immediately(
    site, queue, end, outcome, status, is_late
):
    slow = queue.submit("ok", "slow", delay=DAY)
    first = queue.submit("ok", "first", max_retries=0, ttl_seconds=100)
    if is_late:
        end(site, queue, first)
        queue.archive(first.id)
    strict = queue.submit("ok", "strict", depends_on=[slow, first])
    tolerant = queue.submit("ok", "tolerant", depends_on=first, on_dependency_failure="run")
    if not is_late:
        end(site, queue, first)

    strict = queue.get(strict.id)
    assert strict.status == status
    assert first.id in strict.history[-1].details["reason"]
    site.worker().drain()
    assert queue.get(tolerant.id).result() == [outcome]


def test_dependent_keeps_its_own_deadline_and_delay(site, queue):
    first = queue.submit("ok", 0, delay=timedelta(seconds=30))
    hasty = queue.submit("ok", 1, depends_on=first, ttl_seconds=10)
    queue.submit("ok", 2, depends_on=first, delay=DAY)
    site.clock.advance(seconds=11)
    site.worker().drain()
    assert queue.get(hasty.id).expiry_reason == "waiting for dependencies"

    for runs in ([0], [0, 2]):
        site.clock.advance(hours=13)
        site.worker().drain()
        assert site.runs == runs


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"depends_on": UNKNOWN}, UnknownDependency),
        ({"depends_on": UNKNOWN, "unique": "key"}, UnknownDependency),
        ({"depends_on": ""}, UnknownDependency),
        ({"depends_on": [UNKNOWN] * 100_001}, InvalidOptions),
        ({"depends_on": [None]}, InvalidOptions),
        ({"depends_on": UNKNOWN, "unique": "key", "on_conflict": "replace"}, InvalidOptions),
        ({"on_dependency_failure": "skip"}, InvalidOptions),
    ],
)
def test_bad_dependencies_are_refused_and_nothing_is_stored(site, queue, options, error):
    with pytest.raises(error):
        queue.submit("ok", **options)
    with pytest.raises(error):
        queue.submit_many([("ok", 1), ("ok", 2, options)])

    assert site.store.list("") == []


def test_a_task_that_its_batch_lacks_is_unknown(queue):
    missing = keys.task_id(queue.submit("ok").id, 1)

    with pytest.raises(UnknownDependency, match=missing):
        queue.submit("ok", depends_on=missing)


@pytest.mark.long
def test_cancellation_cascades_beyond_the_recursion_limit(site, queue):
    first, limit = chain(queue, 160)[0], sys.getrecursionlimit()

    sys.setrecursionlimit(len(traceback.extract_stack()) + 150)
    try:
        queue.cancel(first.id)
    finally:
        sys.setrecursionlimit(limit)

    assert Counter(site.statuses().values()) == {"cancelled": 160}


def diamond(site, queue):
    top, left = chain(queue, 2)
    right = queue.submit("ok", 3, depends_on=queue.submit("ok", 2, depends_on=top))
    bottom = queue.submit("ok", 4, depends_on=[left, right])
    return top, bottom


def test_replay_revives_cancelled_dependents(site, queue):
    top, bottom = diamond(site, queue)
    by_hand = queue.cancel(queue.submit("ok", 5, depends_on=top).id)
    fail(site, queue, top)
    site.errors.clear()
    with pytest.raises(CannotReplay, match="Replay that one with its dependents"):
        queue.replay(bottom.id)
    dry = queue.replay_many([top.id], dependents=True, dry_run=True)
    assert (len(dry.changed), dry.errors, site.ready()) == (5, {}, [])

    queue.replay(top.id, dependents=True)
    site.worker().drain()

    assert queue.get(bottom.id).result() == ["completed", "completed"]
    assert queue.get(by_hand.id).status == "cancelled"


def test_a_copy_has_the_same_dependencies(site, queue):
    first, second = chain(queue, 2)
    queue.cancel(second.id)

    assert queue.resubmit(second.id).depends_on == (first.id,)
    assert queue.resubmit(second.id, depends_on=None).depends_on == ()


def test_prune_keeps_what_an_unfinished_task_needs(site, queue):
    first = queue.submit("ok", 0, unique="key")
    second = queue.submit("ok", 1, depends_on=first, delay=9 * DAY)
    site.worker().drain()
    site.clock.advance(days=2)

    report = queue.prune(older_than=DAY)
    assert (report.tasks, report.needed) == (0, 1)

    queue.cancel(second.id)
    assert queue.prune(older_than=DAY).tasks == 1
    assert queue.submit("ok", 2, unique="key").id == first.id
    with pytest.raises(CannotReplay, match="was deleted"):
        queue.replay(second.id)
    site.worker().drain()
    site.clock.advance(days=2)
    queue.prune(older_than=DAY)
    assert [each.key for each in site.store.list("")] == [keys.DOORBELL]


def test_newer_tasks_with_its_key_do_not_displace_a_dependency(site, queue):
    first = queue.submit("ok", 0, unique="key")
    second = queue.submit("ok", 1, depends_on=first, delay=DAY)
    for _ in range(14):
        site.worker().drain()
        site.clock.advance(hours=2)
        queue.submit("ok", 0, unique="key")

    assert queue.get(second.id).result() == ["completed"]
    assert first.id not in site.statuses()


@pytest.mark.long
def test_long_dependency_list_is_stored_separately_and_checked_in_chunks(site, queue, monkeypatch):
    monkeypatch.setattr("buquet.core.dependencies.MAX_READS_PER_CHECK", 40)
    monkeypatch.setattr("buquet.ledger.payloads.MAX_INLINE_BYTES", 2000)
    parts = queue.submit_many([("ok", number) for number in range(100)], batch_size=2)
    site.errors[99] = PermanentError("no")
    site.worker().drain()

    join = queue.submit("ok", "join", depends_on=parts[::-1], on_dependency_failure="run")
    site.worker().drain()

    assert "needs" in join.apart
    assert queue.get(join.id).result() == ["failed", *["completed"] * 4]


def test_chained_joins_do_not_grow_in_stored_size(site, queue):
    sizes, level = [], []
    for _ in range(6):
        level = queue.submit_many([("ok", number) for number in range(10)], depends_on=level)
        sizes.append(len(site.store.get(site.place_of(level[0])).body))

    assert len(set(sizes[1:])) == 1


# --- a crash at every store call


def submitting(site, queue):
    return lambda dying: diamond(site, dying), {"completed"}


def running(site, queue):
    diamond(site, queue)
    queue.submit("ok", 9, depends_on=queue.submit_many([("ok", 7), ("ok", 8)]), unique="key")
    return lambda dying: site.worker(dying).drain(), {"completed"}


def running_with_a_limit(site, queue):
    site.limit = Limit("one", concurrency=1, rate="5/s")
    site.worker(queue)
    chain(queue, 2)
    queue.submit("ok", 9)
    return lambda dying: site.worker(dying).drain(), {"completed"}


def failing(site, queue):
    site.errors[0] = PermanentError("no")
    diamond(site, queue)
    return lambda dying: site.worker(dying).drain(), {"failed", "cancelled"}


def expiring(site, queue):
    second = queue.submit("ok", 1, depends_on=queue.submit("ok", 0, ttl_seconds=1))
    queue.submit("ok", 2, depends_on=second)
    site.clock.advance(seconds=2)
    return lambda dying: site.sweeper(dying).sweep_once(), {"expired"}


def replaying(site, queue):
    top = queue.cancel(chain(queue, 3)[0].id)

    def act(dying):
        try:
            dying.replay(top.id, dependents=True)
        finally:  # the operator tries again
            queue.replay_many([top.id], dependents=True)

    return act, {"completed"}


SCENES = [submitting, running, running_with_a_limit, failing, expiring, replaying]
QUICK = [(submitting, False), (running_with_a_limit, False), (expiring, True), (replaying, True)]
"""The cases that `make test` runs."""


def perform(scene, last_call=0):
    """Play a scene in a process that dies after a call. Return the statuses that must follow."""
    site = Site()
    act, statuses = scene(site, site.queue())
    store = FaultyStore(site.store)
    store.die_after(last_call)
    with suppress(Crash):
        act(site.queue(store, seed=2))
    return site, store, statuses


@pytest.mark.long
@pytest.mark.parametrize(
    ("scene", "sweeps"),
    [
        pytest.param(*case, marks=() if case in QUICK else pytest.mark.long)
        for case in product(SCENES, [False, True])
    ],
)
def test_a_crash_at_any_call_only_delays(scene, sweeps):
    calls = perform(scene)[1].calls
    assert len(calls) >= 10
    # A crash after a read leaves the store as the write before it did.
    writes = [number for number, call in enumerate(calls, 1) if call.op in ("put", "delete")]
    for call in sorted({1, *writes}):
        site, store, statuses = perform(scene, call)
        assert store.is_dead

        for _ in range(2):
            site.clock.advance(minutes=3)
            if sweeps:
                site.sweeper().sweep_once()
            site.worker().drain()

        assert set(site.statuses().values()) == statuses, call
        assert site.missing_entries() == set()
        for task in (task for batch in site.batches() for task in batch.tasks):
            assert [each.event for each in task.history].count("completed") <= 1
            assert task.output in (None, ["completed"] * len(task.depends_on))


def test_an_id_may_be_a_uuid(queue):
    first = queue.submit("ok")

    assert queue.submit("ok", depends_on=UUID(first.id)).depends_on == (first.id,)


def test_a_cancelled_task_says_why_until_it_is_replayed(queue):
    first, second = chain(queue, 2)
    queue.cancel(first.id, reason="wrong price")

    with pytest.raises(TaskCancelled, match=f"dependency {first.id} was cancelled"):
        queue.archive(second.id).result()
    assert queue.get(first.id).cancel_reason == "wrong price"
    assert queue.replay(first.id).cancel_reason == queue.cancel(first.id).cancel_reason == ""


def test_drain_waits_for_the_rate_of_a_retry(site, queue):
    site.errors, site.limit = {0: OSError()}, Limit("api", rate="1/h")
    tasks = chain(queue, 2)

    site.worker().drain(retries=True)

    assert [queue.get(each.id).status for each in tasks] == ["failed", "cancelled"]


def test_a_unique_join_refuses_other_dependencies(queue):
    parts = queue.submit_many([("ok", 1), ("ok", 2)])
    for key in ("unique", "idempotency_key"):
        queue.submit("ok", depends_on=parts, **{key: key})

    with pytest.raises(UniqueConflict, match="different dependencies"):
        queue.submit("ok", depends_on=parts[0], unique="unique")
    assert queue.submit("ok", depends_on=parts[::-1], unique="unique").is_duplicate
    assert queue.submit("ok", unique="unique", on_conflict="return").is_duplicate
    assert queue.submit("ok", depends_on=parts[0], idempotency_key="idempotency_key").is_duplicate


def test_a_prepared_task_is_no_dependency(queue):
    prepared = Registry().task("part")(lambda: None).prepare()

    with pytest.raises(InvalidOptions, match="Submit it first"):
        queue.submit("ok", depends_on=prepared)


def test_a_dependency_that_expires_at_the_submit_has_a_reason(queue):
    late = queue.submit("ok", ttl_seconds=0)
    queue.submit("ok", depends_on=late)

    assert queue.get(late.id).expiry_reason == "submitted too late"


def test_a_task_without_a_deadline_is_not_said_to_have_missed_it(site, queue, caplog):
    first = queue.submit("ok")
    second = queue.submit("ok", depends_on=first)

    with caplog.at_level("INFO", "buquet"):
        queue.mark_expired(first.id)
        site.worker().drain()

    reasons = {first.id: "marked by an operator.", second.id: f"dependency {first.id} expired."}
    for task_id, reason in reasons.items():
        with pytest.raises(TaskExpired) as caught:
            queue.get(task_id).result()
        assert pickle.loads(pickle.dumps(caught.value)).reason == reason
        assert f"Task {task_id} (ok) expired: {reason}" in caplog.messages


@pytest.mark.parametrize("is_remote", [True, False])
def test_dependencies_are_read_in_parallel_only_on_a_remote_store(is_remote):
    world, reading_threads = World(), []

    class Watched(FaultyStore):
        def get(self, key, **options):
            if key.startswith(keys.BATCHES):
                reading_threads.append(threading.current_thread())
            return super().get(key, **options)

    parents = world.queue().submit_many([("ok", number) for number in range(5)], batch_size=1)
    child = world.queue(seed=2).submit("ok", depends_on=parents)
    waiting_batch = world.queue().ledger.load(child.batch_id).batch
    world.worker().drain()
    store = Watched(world.store)
    store.shares_commits = not is_remote
    ledger = world.queue(store).ledger

    checked_batch = ledger.dependencies.check(waiting_batch, ledger.facts("worker"))

    assert not checked_batch.waiting
    assert len(reading_threads) == len(parents)
    assert (set(reading_threads) != {threading.current_thread()}) == is_remote


def test_replay_with_dependents_skips_those_that_expired_with_another_dependency(site, queue):
    cancelled = queue.submit("ok")
    late = queue.submit("ok", ttl=1)
    join = queue.submit("ok", depends_on=[cancelled, late])
    site.clock.advance(seconds=2)
    site.sweeper().sweep_once()
    queue.cancel(cancelled.id)

    report = queue.replay_many([cancelled.id], dependents=True)

    assert ([task.id for task in report.changed], report.errors) == ([cancelled.id], {})
    assert queue.get(join.id).status == "expired"


@pytest.mark.parametrize("options", [{}, {"unique": "key"}], ids=["plain", "unique"])
def test_submit_fails_if_recording_dependencies_takes_over_half_an_hour(site, queue, options):
    parent = queue.submit("ok")
    queue.ledger.observers.append(lambda _: site.clock.advance(minutes=31))

    with pytest.raises(StoreUnavailable, match="half an hour"):
        queue.submit("ok", depends_on=parent, **options)

    assert site.statuses().keys() == {parent.id}
