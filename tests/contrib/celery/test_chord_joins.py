"""Where a chord's join waits, when it is sent, and what it reports."""

import pytest
from celery import chain, chord, group
from celery.exceptions import ChordError

from buquet.client.celery.calls import CHORD_JOIN
from tests.contrib.celery.apps import declare, declare_tasks, prune_after, run_all
from tests.support.helpers import wait_until

BODIES = {
    "task": lambda tasks: tasks.total.s(),
    "chain": lambda tasks: tasks.total.s() | tasks.add.s(1),
    "group": lambda tasks: group(tasks.total.s(), tasks.echo.s()),
    "chord": lambda tasks: chord([tasks.total.s()], tasks.echo.s()),
    "chain of a chord": lambda tasks: chain(chord([tasks.total.s()], tasks.echo.s())),
    "group of a chain": lambda tasks: group(tasks.total.s() | tasks.add.s(1), tasks.echo.s()),
}


def queue_of_join(app):
    [join] = app.queue.list(task_type=CHORD_JOIN)
    return join.queue_name


@pytest.mark.parametrize("body", BODIES)
def test_join_is_routed_like_the_first_task_of_the_body(make_app, body):
    app = make_app(task_routes={"total": {"queue": "reports"}, "*": {"queue": "math"}})
    tasks = declare_tasks(app)

    chord([tasks.echo.s(1)], BODIES[body](tasks)).delay()

    assert queue_of_join(app) == "reports"


@pytest.mark.filterwarnings(r"ignore:\s*The 'queue' task attribute")
@pytest.mark.parametrize("place", ["task", "step", "chain", "routing key", "arguments"])
def test_join_follows_the_options_of_the_body(make_app, place):
    def route_by_arguments(_name, _args, kwargs, _options, **_):
        return {"queue": kwargs["region"]} if "region" in kwargs else None

    queues = {"celery": {}, "reports": {"exchange": "shop", "routing_key": "report"}}
    app = make_app(task_routes=[route_by_arguments], task_queues=queues)
    tasks = declare_tasks(app)
    first = {
        "task": declare(app, "report", queue="reports")(lambda _: None).s(),
        "step": tasks.total.s().set(queue="reports"),
        "routing key": tasks.total.s().set(exchange="shop", routing_key="report"),
        "arguments": tasks.total.s(region="reports"),
    }.get(place, tasks.total.s())
    body = first | tasks.echo.s()

    chord([tasks.echo.s(1)], body.set(queue="reports") if place == "chain" else body).delay()

    assert queue_of_join(app) == "reports"


def test_router_that_needs_the_headers_results_leaves_the_join_in_the_default_queue(make_app):
    def route_by_size(name, args, *_, **__):
        return {"queue": "large"} if name == "total" and len(args[0]) > 100 else None

    app = make_app(task_routes=[route_by_size])
    tasks = declare_tasks(app)

    result = chord([tasks.echo.s(1)], tasks.total.s()).delay()
    run_all(app)

    assert result.get(timeout=0) == 1


def test_parts_start_before_their_generator_has_ended(app):
    tasks = declare_tasks(app)

    def parts():
        yield tasks.echo.s(1)
        yield tasks.echo.s(2) | tasks.add.s(10)
        yield tasks.echo.s(3)
        wait_until(lambda: any(app.queue.list()))
        yield chord([tasks.echo.s(4)], tasks.total.s())

    result = chord(parts(), tasks.echo.s()).delay()
    run_all(app)

    assert result.get(timeout=0) == [1, 12, 3, 4]


def test_group_after_a_failed_step_fails_and_runs_after_a_replay(app):
    tasks = declare_tasks(app)
    stock = []
    take = declare(app, "take")(lambda *_: stock.pop())
    result = (take.s() | group(tasks.add.s(1), tasks.add.s(2) | tasks.add.s(10))).delay()
    run_all(app)

    with pytest.raises(IndexError):
        result.get(timeout=0)

    stock.append(1)
    app.queue.replay(next(iter(app.queue.list("failed"))).id)
    run_all(app)
    assert [app.AsyncResult(part.id).result for part in result] == [2, 13]


def test_chord_error_names_the_failed_part(app_with_each_backend):
    app = app_with_each_backend
    tasks = declare_tasks(app)

    result = chord([tasks.echo.s(1), tasks.fail.s().set(task_id="bad")], tasks.total.s()).delay()
    run_all(app)

    assert str(result.result) == "Dependency bad raised ValueError('out of stock')"


@pytest.mark.filterwarnings("ignore:task_allow_error_cb_on_chord_header")
@pytest.mark.parametrize("shape", ["chord", "chain as body", "three levels", "two failures"])
def test_failure_in_a_nested_chord_calls_the_outer_errback_once(app_with_each_backend, shape):
    app = app_with_each_backend
    tasks = declare_tasks(app)
    body = tasks.total.s() | tasks.echo.s() if shape == "chain as body" else tasks.total.s()
    inner = chord([tasks.fail.s()], body.on_error(tasks.echo.si("inner")))
    if shape == "three levels":
        inner = chord([inner], tasks.total.s())
    other = chord([tasks.fail.s()], tasks.total.s()) if shape == "two failures" else tasks.echo.s(1)
    outer = chord([inner, other], tasks.total.s())
    outer.link_error(tasks.echo.si("outer"))

    result = outer.delay()
    run_all(app)

    assert isinstance(result.result, ChordError)
    assert tasks.calls.count(("echo", "outer")) == 1
    assert tasks.calls.count(("echo", "inner")) == 1


def test_failed_chord_can_be_repaired_after_a_weekend(app_with_each_backend, clock):
    app = app_with_each_backend
    errors = [ValueError("out of stock")]

    @declare(app, "flaky")
    def flaky():
        if errors:
            raise errors.pop()
        return 2

    tasks = declare_tasks(app)
    chord([declare(app, "quiet", ignore_result=True)(lambda: 1).s(), flaky.s()], tasks.total.s())()
    run_all(app)

    prune_after(app, clock, days=3)
    for name in ("flaky", CHORD_JOIN):
        [failed] = app.queue.list("failed", task_type=name)
        app.queue.replay(failed.id)
        app.worker.drain()

    assert tasks.calls == [("total", [1, 2])]
