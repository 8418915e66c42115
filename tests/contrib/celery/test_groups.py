"""A group's parts share writes, and a wait for a result takes few reads."""

import threading
from unittest import mock

import pytest
from celery import chain, group
from celery.exceptions import TimeoutError as CeleryTimeoutError
from kombu.exceptions import OperationalError

from buquet import Queue, StoreUnavailable
from buquet.contrib.celery import parts
from buquet.store import MemoryStore
from buquet.testing import FaultyStore
from tests.contrib.celery.apps import declare_tasks, run_all
from tests.support.helpers import wait_until


@pytest.fixture
def app(make_app, sqlite_queue):
    return make_app(sqlite_queue)


@pytest.fixture
def no_timer(monkeypatch):
    monkeypatch.setattr(parts, "MAX_PART_WAIT_SECONDS", 3600)


def pending_count(app):
    return len(list(app.queue.list("pending")))


@pytest.mark.usefixtures("no_timer")
@pytest.mark.parametrize("collect", [list, iter])
def test_hundred_parts_share_a_write_and_all_are_stored_on_return(app, collect):
    tasks = declare_tasks(app)
    writes = app.queue.store._writes

    with mock.patch.object(writes, "write_all", wraps=writes.write_all) as write_all:
        result = group(collect([tasks.echo.s(number) for number in range(250)])).delay()

    assert (write_all.call_count, pending_count(app)) == (3, 250)
    run_all(app)
    assert result.get() == [number for _, number in tasks.calls] == list(range(250))


def test_generator_may_wait_for_its_own_earlier_parts(app):
    tasks = declare_tasks(app)

    def signatures():
        yield from (tasks.echo.s(number) for number in range(5))
        wait_until(lambda: pending_count(app) >= 3)  # Celery looks two parts ahead
        yield tasks.echo.s(5)

    group(signatures()).delay()

    assert pending_count(app) == 6


@pytest.mark.usefixtures("no_timer")
def test_parts_that_were_sent_before_a_generators_error_are_stored(app):
    tasks = declare_tasks(app)

    def signatures():
        yield from (tasks.echo.s(number) for number in range(5))
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        group(signatures()).delay()

    assert pending_count(app) >= 3


@pytest.mark.parametrize("is_in_timer", [False, True])
def test_failed_write_is_raised_to_the_sender(app, monkeypatch, is_in_timer):
    tasks = declare_tasks(app)
    monkeypatch.setattr(parts, "MAX_PART_WAIT_SECONDS", 0.01 if is_in_timer else 3600)
    failures = [StoreUnavailable("down")]
    commit_many = app.queue.store.commit_many
    app.queue.store.commit_many = lambda changes: (
        [failures.pop()] * len(changes) if failures else commit_many(changes)
    )

    def signatures():
        yield from (tasks.echo.s(number) for number in range(5))
        wait_until(lambda: not (is_in_timer and failures))
        yield tasks.echo.s(5)

    with pytest.raises(OperationalError, match="down"):
        group(signatures()).delay()

    assert pending_count(app) == 0


@pytest.mark.usefixtures("no_timer")
def test_parts_whose_ids_are_revoked_or_taken_are_treated_like_single_calls(app):
    tasks = declare_tasks(app)
    app.control.revoke("revoked")
    tasks.echo.apply_async(("first",), task_id="same type")
    tasks.add.apply_async((1, 2), task_id="other type")

    for ids in (["revoked", "a"], ["same type", "b"], ["other type", "c", "c"]):
        group([tasks.echo.s(each).set(task_id=each) for each in ids]).delay()
    run_all(app)

    echoed = sorted(call[1] for call in tasks.calls if call[0] == "echo")
    assert echoed == ["a", "b", "c", "c", "first", "other type", "same type"]
    assert app.AsyncResult("revoked").state == "REVOKED"
    assert app.AsyncResult("other type").get() == "other type"


@pytest.mark.parametrize(("steps", "most_reads"), [(1, 56), (10, 440)])
def test_ten_seconds_of_waiting_on_a_bucket_take_few_reads(make_app, clock, steps, most_reads):
    store = FaultyStore(MemoryStore(clock))
    app = make_app(Queue(store))
    tasks = declare_tasks(app)
    result = chain(*[tasks.echo.s() for _ in range(steps)]).delay()
    store.calls.clear()

    with pytest.raises(CeleryTimeoutError):
        result.get(timeout=10)

    assert len(store.calls) <= most_reads


def test_middleware_sees_each_part_in_the_senders_thread(app):
    tasks = declare_tasks(app)
    seen = []

    @app.queue.middleware
    def record(submission):
        seen.append((submission.task_type, threading.current_thread()))
        yield

    group([tasks.echo.s(number) for number in range(3)]).delay()

    assert seen == [("echo", threading.current_thread())] * 3
