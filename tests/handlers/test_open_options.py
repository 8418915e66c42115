"""A task that is submitted without its function gets that function's options from the worker."""

from datetime import timedelta

import pytest

from buquet import Queue, Registry, RetryPolicy, Worker
from buquet.store import MemoryStore
from buquet.testing import FakeClock
from tests.support.helpers import raising, work

DECLARED = {
    "max_retries": 0,
    "retry_policy": RetryPolicy(initial_seconds=7),
    "ttl": 60,
    "forget_input": "completed",
}
MINUTE = timedelta(seconds=60)


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture
def producer(clock):
    return Queue(MemoryStore(clock=clock))


@pytest.fixture(params=[Worker.drain, work], ids=["drain", "worker"])
def run(request, producer):
    def run_and_get(task, function=lambda input: "done"):
        worker = Worker(Queue(producer.store))
        worker.task("charge", **DECLARED)(function)
        request.param(worker)
        return producer.get(task.id)

    return run_and_get


def test_the_worker_applies_retries_and_the_deadline(producer, run):
    task = run(producer.submit("charge"), raising(ValueError()))

    assert (task.status, task.attempt) == ("failed", 1)
    assert task.retry_policy == DECLARED["retry_policy"]
    assert task.expires_at == task.created_at + MINUTE


@pytest.mark.parametrize("options", [{}, {"unique": "a"}, {"order_key": "a"}], ids=str)
def test_a_late_task_expires_without_starting(producer, run, clock, options):
    task = producer.submit("charge", **options)
    clock.advance(hours=5)

    task = run(task)

    assert (task.status, task.attempt) == ("expired", 0)
    assert list(producer.list("expired")) == [task]


def test_the_ttl_counts_from_the_due_time(producer, run, clock):
    task = producer.submit("charge", delay=3600)
    clock.advance(seconds=3630)

    assert run(task).status == "completed"


@pytest.mark.parametrize("secret", ["4711", "4711" * 20_000], ids=["inline", "apart"])
def test_the_worker_forgets_the_input(producer, run, secret):
    task = run(producer.submit("charge", secret))
    producer.store.flush()

    assert (task.output, task.is_input_forgotten) == ("done", True)
    bodies = [producer.store.get(listed.key).body for listed in producer.store.list("")]
    assert not any(b'"4711' in body for body in bodies)


def test_the_producers_choices_stay_even_if_they_are_the_defaults(producer, run, clock):
    chosen = {"max_retries": 3, "retry_policy": RetryPolicy(), "ttl": None, "forget_input": None}
    task = producer.submit("charge", "card", **chosen)
    clock.advance(hours=5)

    task = run(task)

    assert (task.max_retries, task.retry_policy, task.expires_at) == (3, RetryPolicy(), None)
    assert (task.status, task.input) == ("completed", "card")


def test_a_replacement_decides_anew_what_is_open(producer, run):
    producer.submit("charge", 1, unique="a")
    task = producer.submit("charge", 2, unique="a", on_conflict="replace", max_retries=5)

    task = run(task)

    assert (task.max_retries, task.expires_at) == (5, task.created_at + MINUTE)


@pytest.mark.parametrize("repeat", [Queue.resubmit, Queue.replay])
def test_a_repeated_task_gets_a_fresh_deadline(producer, run, clock, repeat):
    first = producer.cancel(producer.submit("charge").id)
    clock.advance(hours=5)

    task = run(repeat(producer, first.id))

    assert (task.status, task.max_retries) == ("completed", 0)
    assert task.expires_at == clock.now() + MINUTE


@pytest.mark.parametrize("is_triggered", [False, True])
def test_the_runs_of_a_schedule_that_is_saved_by_name_get_the_options(
    producer, run, clock, is_triggered
):
    producer.schedules.save(
        "daily", "charge", every=86400, starts_at=clock.now() + MINUTE, max_retries=5
    )
    if is_triggered:
        producer.schedules.disable("daily")
        producer.schedules.trigger("daily")
    producer.schedules.plan()
    clock.advance(seconds=1 if is_triggered else 61)

    task = run(*producer.list("pending"))

    assert (task.status, task.max_retries) == ("completed", 5)
    assert task.expires_at == task.available_at + MINUTE


@pytest.mark.parametrize(
    ("options", "status"),
    [({}, "failed"), ({"order_key": "account=7"}, "completed"), ({"order_key": None}, "completed")],
)
def test_a_task_without_the_order_key_of_its_function_fails(producer, options, status):
    tasks = Registry()
    tasks.task("deposit", order_per="account", max_retries=9)(lambda account: None)
    worker = Worker(Queue(producer.store), tasks)
    task = producer.submit("deposit", {"account": 7}, **options)

    worker.drain()
    assert producer.get(task.id).status == status

    if status == "failed":
        copy = worker.queue.resubmit(task.id)
        worker.drain()
        assert (producer.get(copy.id).status, copy.order_key) == ("completed", "account=7")
