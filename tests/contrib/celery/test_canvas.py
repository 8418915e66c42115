"""Chains and chords give the right result, whenever a worker dies or the store fails."""

import logging
from collections import Counter
from itertools import count

import pytest
from celery import chain, chord, group
from celery.exceptions import ChordError, Ignore

from buquet import Queue, RetryableError, StoreUnavailable, StoreUnclear, Worker
from buquet.store import MemoryStore
from buquet.testing import Crash, FaultyStore
from tests.contrib.celery.apps import (
    declare,
    declare_tasks,
    queue_without_app,
    run_all,
    sweep_without_app,
)
from tests.support.helpers import at_work, wait_until


def order(tasks):
    """Return a chain with a chord, one of whose parts is a chain. Its result is 115."""
    header = [tasks.add.s(1), tasks.add.s(2) | tasks.add.s(10)]
    return chain(tasks.echo.s(1), chord(header, tasks.total.s()), tasks.add.s(100))


def test_nested_chords_give_their_results_in_order(app_with_each_backend):
    app = app_with_each_backend
    tasks = declare_tasks(app)
    slow = tasks.echo.s(7).set(countdown=3600)
    inner = chord([slow, tasks.echo.s(1)], tasks.total.s())

    result = chord([inner, order(tasks), tasks.echo.s(3)], tasks.echo.s()).delay()
    run_all(app)

    assert result.get() == [8, 115, 3]


def test_header_may_be_a_generator(app):
    tasks = declare_tasks(app)

    result = chord((tasks.echo.s(number) for number in range(5)), tasks.echo.s()).delay()
    app.worker.drain()

    assert result.get(timeout=0) == [0, 1, 2, 3, 4]


def test_frozen_chord_runs_its_body_each_time_it_is_sent(app):
    tasks = declare_tasks(app)
    frozen = chord([tasks.echo.s(1)], tasks.total.s())
    frozen.freeze()

    for _ in range(2):
        frozen.delay()
        run_all(app)

    assert tasks.calls.count(("total", [1])) == 2


def test_join_waits_for_a_slow_part_without_polling(app, clock):
    tasks = declare_tasks(app)
    slow = tasks.echo.s(1).set(countdown=3600) | tasks.add.s(1)
    parts = [slow, *(tasks.echo.s(1).set(countdown=60) for _ in range(30))]

    result = chord(parts, tasks.total.s()).delay()
    run_all(app)

    joins = list(app.queue.list(task_type="celery.chord_unlock"))
    assert result.get() == 32
    assert len(joins) <= 5
    assert not any(join.reschedule_count for join in joins)


def test_chord_gets_results_that_its_parts_ignore(app_with_each_backend):
    app = app_with_each_backend
    quiet = declare(app, "quiet", ignore_result=True)(lambda value: value)

    result = chord([quiet.s(1), quiet.s(2)], declare_tasks(app).total.s()).delay()
    run_all(app)

    assert result.get() == 3


def test_chord_outlasts_the_results_in_a_kept_backend(make_app, tmp_path):
    app = make_app(result_backend=f"file://{tmp_path}")
    tasks = declare_tasks(app)
    result = chord([tasks.echo.s(1), tasks.echo.s(2).set(countdown=60)], tasks.total.s()).delay()

    app.worker.drain()
    result.parent.results[0].forget()  # as Redis does after result_expires
    run_all(app)

    assert result.result == 3


def test_chord_with_reused_ids_gets_the_new_results(app_with_each_backend):
    app = app_with_each_backend
    tasks = declare_tasks(app)

    for number in (1, 2):
        result = chord([tasks.echo.s(number).set(task_id="same")], tasks.total.s()).delay()
        run_all(app)

        assert result.get() == number


def test_chord_fails_if_a_parts_replacement_fails(app_with_each_backend):
    app = app_with_each_backend
    tasks = declare_tasks(app)

    @app.task(bind=True)
    def split(self):
        raise self.replace(chord([tasks.fail.s()], tasks.total.s()))

    result = chord([split.s()], tasks.total.s()).delay()
    run_all(app)

    assert "out of stock" in str(result.result)


def test_part_can_add_parts_and_replace_itself(app_with_each_backend):
    app = app_with_each_backend
    tasks = declare_tasks(app)

    @app.task(bind=True)
    def crawl(self, depth):
        if depth:
            self.add_to_chord(crawl.s(depth - 1).set(countdown=5))
        raise self.replace(tasks.echo.s(depth) | tasks.add.s(10).set(countdown=5))

    result = chord([crawl.s(2)], tasks.echo.s()).delay()
    run_all(app)

    assert result.get() == [12, 11, 10]


def test_part_whose_result_is_not_json_fails_the_chord(app):
    make = declare(app, "make")(lambda: {1})

    result = chord([make.s()], declare_tasks(app).echo.s()).delay()
    run_all(app)

    assert "not JSON serializable" in str(result.result)


def test_body_names_a_part_as_its_parent(app):
    body = declare(app, "body", bind=True)(lambda self, _: self.request.parent_id)

    result = chord([declare_tasks(app).echo.s()], body.s()).delay()
    run_all(app)

    assert result.get() == result.parent.results[0].id


def test_failed_part_fails_the_body_and_calls_its_errback(app_with_each_backend):
    app = app_with_each_backend
    tasks = declare_tasks(app)
    body = tasks.total.s().on_error(tasks.add.si("chord ", "failed"))

    result = chord([tasks.echo.s(1), tasks.fail.s() | tasks.echo.s()], body).delay()
    run_all(app)

    assert isinstance(result.result, ChordError)
    assert tasks.calls.count(("add", "chord ", "failed")) == 1


@pytest.mark.parametrize("following", ["nothing", "step", "chord"])
def test_chord_fails_if_a_sweep_without_the_app_expires_a_part(
    app_with_each_backend, clock, following
):
    app = app_with_each_backend
    tasks = declare_tasks(app)
    part = tasks.echo.s(1).set(expires=5)
    if following == "step":
        part = part | tasks.add.s(1) | tasks.add.s(2)
    elif following == "chord":
        part = part | chord([tasks.add.s(1), tasks.add.s(2)], tasks.total.s())
    result = chord([part, tasks.echo.s(1)], tasks.total.s()).delay()

    clock.advance(10)
    sweep_without_app(app)
    app.worker.drain()

    assert isinstance(result.result, ChordError)
    assert list(app.queue.list("pending")) == []


def test_join_is_exempt_from_the_apps_time_limit(make_app):
    app = make_app(task_time_limit=1)
    tasks = declare_tasks(app)

    chord([tasks.echo.s(1)], tasks.total.s()).delay()

    [join] = app.queue.list(task_type="celery.chord_unlock")
    assert join.timeout_seconds > 86400


def test_chord_fails_after_a_day_if_a_part_never_gets_a_result(app, clock, monkeypatch):
    monkeypatch.setattr("buquet.contrib.celery.chords.MAX_POLL_SECONDS", 7200)

    @app.task
    def vanish():
        raise Ignore

    result = chord([vanish.s()], declare_tasks(app).total.s()).delay()
    run_all(app)

    assert isinstance(result.result, ChordError)


def test_join_is_sent_after_its_header(app):
    tasks = declare_tasks(app)
    sent = []

    @app.queue.middleware
    def record(submission):
        sent.append(submission.task_type)
        yield

    chord([tasks.echo.s(1), chord([tasks.add.s(1, 1)], tasks.total.s())], tasks.total.s()).delay()

    assert sent == ["echo", "add", "celery.chord_unlock", "celery.chord_unlock"]


def replaced_order(app, tasks):
    @declare(app, "start", bind=True)
    def start(self, page):
        if page == 1:
            raise self.retry(args=[2], countdown=0)
        raise self.replace(order(tasks))

    return start.s(1)


REPEATS_AFTER_A_KILL = {"task_acks_late": True, "task_reject_on_worker_lost": True}


@pytest.mark.parametrize("kind", ["nested", "replacement", "replacement with a chain"])
def test_body_runs_once_if_the_chords_sender_runs_again(make_app, kind):
    app = make_app(**REPEATS_AFTER_A_KILL)
    tasks = declare_tasks(app)

    @declare(app, "start", bind=True)
    def start(self):
        if kind == "nested":
            return 1
        body = tasks.total.s() if kind == "replacement" else tasks.echo.s() | tasks.total.s()
        raise self.replace(chord([tasks.echo.s(1), tasks.echo.s(2)], body))

    @app.worker.middleware
    def die_after_sending(context):
        yield
        if context.task.name == "start" and context.attempt == 1:
            raise RetryableError("The handler's process was killed.")

    inner = chord([tasks.echo.s(), tasks.add.s(1)], tasks.total.s())
    following = [chord([inner, tasks.echo.s()], tasks.echo.s())] if kind == "nested" else []
    chain(start.s(), *following).delay()
    run_all(app)

    assert [task.attempt for task in app.queue.list(task_type="start")] == [2]
    assert tasks.calls.count(("total", [1, 2])) == 1
    assert list(app.queue.list("failed")) == []


@pytest.mark.long
@pytest.mark.parametrize("is_replaced", [False, True])
def test_worker_may_die_at_any_store_call(make_app, clock, is_replaced):
    for number in count(1):
        app = make_app(**REPEATS_AFTER_A_KILL)
        tasks = declare_tasks(app)
        result = (replaced_order(app, tasks) if is_replaced else order(tasks)).delay()
        app._registry.load()
        store = FaultyStore(app.queue.store)
        store.die_after(number)

        try:
            Worker(Queue(store), app._registry, check=False).drain(retries=True)
        except Crash:
            for _ in range(3):  # the lease ends, and then dependents are checked again
                clock.advance(200)
                sweep_without_app(app)
                run_all(app)

        assert result.get(timeout=0) == 115, number
        assert list(app.queue.list(["pending", "running", "failed"])) == [], number
        # Only the killed step runs twice. A killed replacement may send its steps under new ids.
        assert is_replaced or sum(Counter(map(repr, tasks.calls)).values()) <= 7, number
        if not store.is_dead:
            break
    assert number > 50


class FlakyStore(FaultyStore):
    """Fails the store calls that tasks make, at first. Half of the failed writes take effect."""

    failures_left = 0

    def _call(self, op, key, act):
        from buquet.contrib.celery.attempt import running

        if running.get() and self.failures_left:
            self.failures_left -= 1
            if op == "put" and self.failures_left % 2:
                act()
                raise StoreUnclear("no response")
            raise StoreUnavailable("down")
        return act()


@pytest.mark.long
def test_task_waits_out_an_outage_instead_of_failing_its_chain(make_app, caplog):
    store = FlakyStore(MemoryStore())
    app = make_app(Queue(store))
    tasks = declare_tasks(app)

    @app.task
    def break_store(value):
        store.failures_left = 3
        return value

    header = group(break_store.s(), tasks.add.s(1) | break_store.s() | tasks.add.s(1))
    result = (break_store.s(1) | header | tasks.total.s()).delay()
    with at_work(app.worker):
        wait_until(result.ready)

    assert result.get() == 4
    assert len(tasks.calls) == 3
    assert "waiting for the store" in caplog.text
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]
    assert list(queue_without_app(app).list("failed")) == []
