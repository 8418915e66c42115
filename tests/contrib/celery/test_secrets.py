"""`argsrepr` hides a call's arguments, and workers prune them after `result_expires`."""

import json
from datetime import timedelta

import pytest
from celery import chord, group

from buquet.client.celery.canvas import later_steps
from buquet.core.calls import ID_HEADER, NOTE_TYPE
from tests.contrib.celery.apps import declare, declare_tasks, prune_after, run_all, stored
from tests.dashboard.browser import open_page


def test_finished_calls_are_pruned_and_failures_stay_for_two_weeks(app_with_each_backend, clock):
    app = app_with_each_backend
    tasks = declare_tasks(app)
    tasks.echo.delay("secret")
    failed = tasks.fail.apply_async(link_error=tasks.echo.si())
    tasks.add.apply_async((1, 1), expires=1)
    group(tasks.echo.s()).delay().save()
    clock.advance(2)
    run_all(app)
    tasks.total.apply_async(([],), countdown=timedelta(days=30).total_seconds())

    prune_after(app, clock, days=2)
    calls = [each for each in stored(app) if each[0] != NOTE_TYPE]
    assert calls == [("add", "expired"), ("fail", "failed"), ("total", "pending")]
    assert isinstance(failed.result, ValueError)
    prune_after(app, clock, days=13)

    assert stored(app) == [("total", "pending")]


@pytest.mark.parametrize(("expires", "is_kept"), [(None, True), (3 * 86400, True), (60, False)])
def test_result_expires_sets_the_age(make_app, clock, expires, is_kept):
    app = make_app(result_expires=expires)
    declare_tasks(app).echo.delay()
    run_all(app)

    clock.advance(days=2)
    app.worker.run(burst=True)

    assert bool(stored(app)) == is_kept


def test_native_tasks_old_calls_and_other_apps_are_left_alone(make_app, clock):
    app = make_app()
    declare_tasks(app)
    other = make_app(app.queue)
    other.main = "other"
    declare(other, "foreign")(lambda: None).delay()
    other.GroupResult("group", []).save()
    headers = {ID_HEADER: "stored by 0.13"}
    app.queue.submit("echo", {"args": []}, headers=headers)
    app.queue.cancel(app.queue.submit("native").id)
    app.worker.drain()
    other.worker.drain()
    before = stored(app)

    prune_after(app, clock, days=20)

    assert stored(app) == before
    assert {status for _, status in before} == {"archived", "cancelled", "completed"}


def test_parts_stay_until_their_chord_has_finished(app, clock):
    tasks = declare_tasks(app)
    slow = tasks.echo.s(2).set(countdown=5 * 86400)
    result = chord([tasks.echo.s(1), slow], tasks.total.s()).delay()
    app.worker.drain()

    prune_after(app, clock, days=2)
    run_all(app)
    assert result.get() == 3
    prune_after(app, clock, days=2)

    assert stored(app) == []


def test_postponed_retry_can_still_be_revoked_after_a_prune(app, clock):
    @app.task(bind=True)
    def remind(self, step):
        raise self.retry(args=[step + 1], countdown=5 * 86400)

    result = remind.delay(1)
    app.worker.drain()

    prune_after(app, clock, days=2)
    result.revoke()

    assert list(app.queue.list("pending")) == []


def send_secrets(app):
    """Send a secret in each place where a task's input may hold it. Return what the tasks got."""
    tasks = declare_tasks(app)
    received = []

    @declare(app, "login", bind=True)
    def login(self, *_, password):
        if self.request.retries == 0:
            raise self.retry(kwargs={"password": password.upper()}, countdown=0)
        received.append(password)

    def hidden():
        return login.s(password="hunter2").set(kwargsrepr="{'password': '***'}")

    hidden().delay()
    (tasks.echo.s(1) | tasks.add.s(1) | hidden()).delay()
    (tasks.fail.s() | hidden()).delay()
    tasks.echo.apply_async(link=hidden())
    chord([tasks.echo.s(1)], hidden()).delay()
    chord([tasks.fail.s()], hidden()).delay()
    (tasks.fail.s() | group(hidden(), tasks.echo.s() | hidden())).delay()
    (tasks.fail.s() | tasks.echo.s().on_error(hidden())).delay()
    run_all(app)
    return received


def test_argsrepr_replaces_the_arguments_in_json_and_filters(make_app):
    app = make_app(result_extended=True)

    received = send_secrets(app)

    shown = json.dumps([task.to_dict() for task in app.queue.list()])
    assert received == ["HUNTER2"] * 4
    assert "hunter2" not in shown.lower()
    assert "'***'" in shown
    assert list(app.queue.list(input="hunter")) == []
    for guess in ({"password": "hunter2"}, {"kwargs": {"password": "hunter2"}}):
        assert list(app.queue.list(input=guess)) == []


def test_arguments_that_argsrepr_shows_can_be_searched(app):
    login = declare(app, "login")(lambda user, password: None)
    login.apply_async(("ann", "hunter2"), argsrepr="('ann', '***')")

    assert len(list(app.queue.list(input={"user": "ann"}))) == 1
    assert list(app.queue.list(input={"password": "hunter2"})) == []


def test_argsrepr_hides_the_arguments_that_0_13_has_stored(app):
    step = {"task": "login", "args": ["hunter2"], "options": {"argsrepr": "***"}}
    calls = [(["hunter2"], {"argsrepr": "***"}), ([1], {"chain": [step]}), (["group", step], {})]
    for args, request in calls:
        call = {"args": args, "kwargs": {}, "request": request, "queue": "celery"}
        app.queue.submit("login", call, headers={ID_HEADER: "old"})

    shown = [json.dumps(task.to_dict()) for task in app.queue.list()]
    shown += [open_page(app.queue, f"/tasks/{task.id}").html for task in app.queue.list()]

    assert ["hunter2" in text for text in shown] == [False] * 6


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_argsrepr_replaces_the_arguments_in_commands_and_the_dashboard(
    make_app, sqlite_queue, cli, serializer
):
    app = make_app(sqlite_queue, task_serializer=serializer, accept_content=[serializer])
    send_secrets(app)
    tasks = list(app.queue.list())
    steps = [step for task in tasks for step in later_steps(task) if step.id]
    group_ids = {group_id for step in steps for group_id in step.place_by_group}
    task_ids = [*(task.id for task in tasks), *{step.id for step in steps}, *group_ids]

    commands = [("status", *task_ids), ("list", "--all", "--fields=id,input,output")]
    shown = [cli(*command, *flag).stdout for command in commands for flag in ([], ["--json"])]
    shown.append(open_page(app.queue, "/tasks?status=completed").html)
    shown.append("".join(open_page(app.queue, f"/tasks/{each}").html for each in task_ids))

    assert ["hunter2" in text.lower() for text in shown] == [False] * 6
    assert ["***" in text for text in shown] == [True] * 6
