"""One loop runs the tasks of a test: in one order, one at a time, each in a fresh context."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from datetime import timedelta
from unittest.mock import patch

import pytest
from flask import Flask, current_app, has_request_context

from buquet import Limit, Queue, Registry, RetryableError, Worker, connect
from buquet.clock import SystemClock
from buquet.contrib.flask import Buquet
from buquet.store import MemoryStore
from buquet.testing import FakeClock, FaultyStore, assert_submitted

MODES = pytest.mark.parametrize("immediate", [False, True, "eager"])
TWELVE = list(range(12))


def serving(queue, **handlers):
    worker = Worker(queue, check=False, threads=1)
    for name, handler in handlers.items():
        worker.task(name)(handler)
    return worker


def singles(**options):
    return lambda queue: [queue.submit("ab"[n % 2], n, **options) for n in TWELVE]


def resubmitted(queue):
    ids = [task.id for task in singles()(queue)]
    queue.cancel_many(ids)
    queue.resubmit_many(ids)


def coalesced(queue):
    with queue.batching():
        singles()(queue)


SUBMITS = {
    "single": singles(),
    "unique": singles(unique=True),
    "deadlines": lambda queue: [queue.submit("a", n, ttl_seconds=20 - n) for n in TWELVE],
    "many": lambda queue: queue.submit_many([("ab"[n % 2], n) for n in TWELVE], batch_size=2),
    "many keys": lambda queue: queue.submit_many([("a", n) for n in TWELVE], unique=True),
    "stream": lambda queue: list(queue.submit_stream(("ab"[n % 2], n) for n in TWELVE)),
    "coalesced": coalesced,
    "resubmitted": resubmitted,
}


@pytest.mark.parametrize("clock", [FakeClock, lambda: None], ids=["still", "real"])
@pytest.mark.parametrize("way", SUBMITS)
def test_tasks_drain_in_the_order_of_their_submits(way, clock):
    ran, options = [], {"clock": made} if (made := clock()) else {}
    queue = connect("memory:", **options)
    SUBMITS[way](queue)

    serving(Queue(queue.store), a=ran.append, b=ran.append).drain()

    assert ran == TWELVE
    assert assert_submitted(queue, "a").input >= 10


@pytest.mark.parametrize("by", ["hook", "another connection"])
def test_an_urgent_task_passes_the_rest_of_a_batch(buquet_queue, by):
    def job(number):
        ran.append(number)
        if by != "hook" and not number:
            Queue(buquet_queue.store).submit("job", 9, priority=1)

    ran = []
    worker = serving(buquet_queue, job=job)
    if by == "hook":
        worker.on_success(lambda task: task.input or buquet_queue.submit("job", 9, priority=1))
    buquet_queue.submit_many([("job", n) for n in range(3)])

    worker.drain()

    assert ran == [0, 9, 1, 2]


def test_drain_runs_delayed_task_due_before_the_next_retry(buquet_queue):
    def flaky(_, context):
        if context.attempt == 1:
            raise RetryableError("busy", delay=3600)

    brief = buquet_queue.submit("brief", delay=timedelta(minutes=10), ttl_seconds=5)
    buquet_queue.submit("flaky")

    serving(buquet_queue, flaky=flaky, brief=str).drain(retries=True)

    assert buquet_queue.get(brief.id).status == "completed"


def test_eager_mode_distinguishes_fixed_time_from_delay():
    queue, ran = connect("memory:", immediate="eager"), []
    start = queue.now()

    def job(name):
        ran.append(name)
        if name == "after 10":
            queue.submit("job", "after 15", delay=timedelta(minutes=5))
            queue.submit("job", "at 11", schedule_at=start + timedelta(minutes=11))

    serving(queue, job=job)
    queue.submit_many([("job", f"after {n}", {"delay": timedelta(minutes=n)}) for n in (12, 10)])

    assert ran == ["after 10", "at 11", "after 12", "after 15"]


@pytest.mark.parametrize("child_of", ["same worker", "other worker", "other queue"])
@pytest.mark.parametrize("run", ["submit", "drain"])
def test_a_child_runs_after_its_parent(run, child_of):
    queue, ran = connect("memory:", immediate=True, clock=FakeClock()), []
    target = connect("memory:", immediate=True) if child_of == "other queue" else queue
    worker = serving(queue, parent=lambda _: ran.append(target.submit("child").status))
    (worker if child_of == "same worker" else Worker(target)).task("child")(ran.append)

    queue.submit("parent", delay=timedelta(seconds=run == "drain"))
    queue.store.clock.advance(1)
    if run == "drain":
        worker.drain()

    assert ran == ["pending", None]


def test_a_worker_of_an_immediate_queue_runs_a_child_after_its_parent():
    queue, ran = connect("memory:", immediate=True, clock=FakeClock()), []
    worker = serving(
        queue, parent=lambda _: ran.append(queue.submit("child").status), child=ran.append
    )
    queue.submit("parent", delay=timedelta(seconds=1))
    queue.store.clock.advance(1)

    worker.run(burst=True)

    assert ran == ["pending", None]


def test_an_eager_submit_neither_runs_nor_raises_the_tasks_of_another_thread():
    queue = connect("memory:", immediate="eager")
    has_submitted, may_end = threading.Event(), threading.Event()

    def parent(_):
        queue.submit("bad", max_retries=0)
        has_submitted.set()
        may_end.wait(30)

    serving(queue, parent=parent, bad=lambda _: 1 / 0, good=lambda _: "fine")
    with ThreadPoolExecutor(1) as pool:
        theirs = pool.submit(queue.submit, "parent")
        has_submitted.wait(30)
        try:
            assert queue.submit("good").result() == "fine"
        finally:
            may_end.set()
        assert isinstance(theirs.exception(), ZeroDivisionError)


def test_an_eager_submit_raises_no_error_of_a_task_that_was_left_from_earlier():
    queue = connect("memory:", immediate="eager")
    serving(queue, bad=lambda _: 1 / 0, good=lambda _: "fine")
    queue.pause("bad")
    left = queue.submit("bad", max_retries=0)
    queue.resume()

    assert queue.submit("good").result() == "fine"
    assert queue.get(left.id).status == "failed"
    with pytest.raises(ZeroDivisionError):
        list(queue.submit_stream([("good", None), ("bad", None)]))


@MODES
def test_tasks_and_hooks_see_no_context_variable_of_the_caller_or_of_each_other(immediate):
    queue, seen = connect("memory:", immediate=immediate), []
    variable = ContextVar("tenant", default=None)

    def look(_):
        seen.append(variable.get())
        variable.set("leaked")

    worker = serving(queue, job=look)
    worker.on_success(look)
    variable.set("caller")

    queue.submit_many([("job", 1), ("job", 2)])
    worker.drain()

    assert (seen, variable.get()) == ([None] * 4, "caller")


@MODES
@pytest.mark.parametrize("worker", ["of the app", "plain"])
def test_a_flask_task_has_the_app_and_no_request(immediate, worker):
    app, seen = Flask("shop"), []
    app.config.update(BUQUET_URL="memory:", BUQUET_IMMEDIATE=immediate)
    tasks = Buquet(app)
    job = tasks.task("job")(lambda: seen.append((current_app.name, has_request_context())))

    with app.test_request_context():
        plain = Worker(tasks.queue, tasks) if worker == "plain" else None
        job.submit()
        (plain or tasks.worker(app)).drain()

    assert seen == [("shop", False)]


@pytest.mark.parametrize("run", ["drain", "burst"])
def test_on_retry_gets_the_attempt_that_failed(buquet_queue, run):
    def busy(_):
        raise RetryableError("busy", delay=0)

    seen = []
    worker = serving(buquet_queue, busy=busy)
    worker.on_retry(lambda task: seen.append((task.status, task.attempt, task.history[-1].event)))
    buquet_queue.submit("busy", max_retries=2)

    worker.drain() if run == "drain" else worker.run(burst=True)

    assert seen == [("pending", 1, "retried"), ("pending", 2, "retried")]


def test_single_submits_keep_their_order_on_a_frozen_system_clock():
    queue, ran = connect("memory:"), []
    worker = Worker(queue)
    worker.task("job")(ran.append)
    for number in range(3):
        queue.submit("job", number)
    with patch.object(SystemClock, "now", return_value=queue.now()):
        for number in range(3, 15):
            queue.submit("job", number)

    worker.drain()

    assert ran == list(range(15))


@MODES
def test_an_earlier_test_changes_neither_the_order_nor_the_clock(immediate):
    def a_test():
        queue, ran, tasks = (
            connect("memory:", immediate=immediate, clock=FakeClock()),
            [],
            Registry(),
        )
        plain = tasks.task("plain")(lambda: ran.append("plain"))
        limit = Limit("api", concurrency=1)
        unique = tasks.task("unique", unique=True, limit=limit)(lambda: ran.append("unique"))
        parent = tasks.task("parent")(lambda: [plain.submit().id, unique.submit().id])
        worker = Worker(queue, tasks)
        parent.submit()
        worker.drain()
        return ran, queue.now()

    assert a_test() == a_test() == (["plain", "unique"], FakeClock().now())


@pytest.mark.parametrize("clock", [FakeClock, SystemClock])
@pytest.mark.parametrize("by", ["test", "task"])
def test_a_task_that_is_unblocked_or_retried_at_once_keeps_its_place(clock, by):
    def job(number, context):
        ran.append(number)
        if number == 2 and context.attempt == 1:
            raise RetryableError("busy", delay=0)

    def submit_three(_):
        queue.submit("job", 2, depends_on=queue.submit("job", 1).id)
        queue.submit("job", 3)

    queue, ran = connect("memory:", clock=clock()), []
    worker = serving(queue, job=job, parent=submit_three)
    queue.submit("parent") if by == "task" else submit_three(None)

    worker.drain()

    assert ran == [1, 2, 2, 3]


@pytest.mark.parametrize("rate", [{"rate": "1/m"}, {"limit": Limit("api", rate="1/m")}])
def test_a_drain_that_waits_for_a_retry_waits_for_its_rate(buquet_queue, rate):
    def flaky(_, context):
        if context.attempt == 1:
            raise RetryableError("busy", delay=1)

    worker, start = Worker(buquet_queue), buquet_queue.now()
    worker.task("flaky", **rate)(flaky)
    task = buquet_queue.submit("flaky")

    assert worker.drain(retries=True).left == 0
    assert (buquet_queue.get(task.id).completed_at - start).seconds == 60


@pytest.mark.parametrize("clock", [FakeClock, SystemClock])
@pytest.mark.parametrize("size", [1, 2])
def test_late_tasks_expire_in_the_order_of_their_submits(clock, size):
    queue, expired = connect("memory:", clock=clock()), []
    queue.on_expired(lambda task: expired.append(task.input))
    past = queue.now() - timedelta(seconds=5)
    queue.submit_many([("job", n) for n in TWELVE], batch_size=size, expires_at=past)

    serving(queue, job=str).drain()

    assert expired == TWELVE


@pytest.mark.parametrize("others", [0, 1])
def test_drain_with_retries_does_not_wait_for_delayed_dependent(buquet_queue, others):
    later = buquet_queue.submit("job", depends_on=buquet_queue.submit("job"), delay=3600)
    buquet_queue.submit_many([("job", None)] * others)

    report = serving(buquet_queue, job=str).drain(retries=True)

    assert (report.left, buquet_queue.get(later.id).status) == (0, "pending")


def failing_once(_, context):
    if context.attempt == 1:
        raise RetryableError("busy", delay=60)


def test_drain_waits_for_the_retry_of_an_immediate_submit():
    queue = connect("memory:", clock=FakeClock(), immediate=True)
    other = serving(queue, other=str)
    worker = serving(queue, flaky=failing_once)
    task = queue.submit("flaky")

    assert other.drain(retries=True).left == 0
    assert worker.drain(retries=True).left == 0
    assert queue.get(task.id).status == "completed"


def test_drain_does_not_wait_for_an_immediate_submit_that_was_cancelled():
    queue = connect("memory:", clock=FakeClock(), immediate=True)
    worker = serving(queue, flaky=failing_once)
    queue.submit("flaky", delay=3600)
    queue.cancel(queue.submit("flaky").id)
    started_at = queue.now()

    assert worker.drain(retries=True).left == 0
    assert queue.now() == started_at


def test_drain_does_not_count_expired_rate_limited_task_as_left(buquet_queue):
    def flaky(_):
        raise RetryableError("busy", delay=1)

    worker = Worker(buquet_queue)
    worker.task("flaky", rate="1/m")(flaky)
    task = buquet_queue.submit("flaky", ttl=30)

    assert worker.drain(retries=True).left == 0
    assert buquet_queue.get(task.id).expiry_reason == "at its limit"


@pytest.mark.parametrize("rate", [{"rate": "1/m"}, {"limit": Limit("api", rate="1/m")}])
def test_a_drain_reads_few_of_the_tasks_that_a_rate_holds_back(rate):
    store = FaultyStore(MemoryStore(FakeClock()))
    worker = Worker(Queue(store), check=False)
    worker.task("job", **rate)(str)
    worker.queue.submit_many([("job", number) for number in range(100)], batch_size=1)

    assert worker.drain().left == 99
    assert sum(call.op == "get" for call in store.calls) <= 10


@pytest.mark.long
def test_a_drain_does_not_read_a_batch_again_for_each_task():
    store = FaultyStore(MemoryStore(FakeClock()))
    queue = Queue(store)
    queue.submit_many([("job", number) for number in range(100)])

    assert serving(queue, job=str).drain().done["completed"] == 100
    assert sum(call.op == "get" for call in store.calls) <= 5


@pytest.mark.long
def test_a_backlog_under_a_rate_costs_a_drain_few_requests_for_each_task():
    store = FaultyStore(MemoryStore(FakeClock()))
    queue = Queue(store)
    worker = Worker(queue, check=False)
    worker.task("job", limit=Limit("api", rate="100/s"))(str)
    queue.submit_many([("job", number) for number in range(300)], batch_size=1)

    assert worker.drain().done["completed"] == 300
    assert len(store.calls) <= 300 * 20
