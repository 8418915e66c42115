"""Secrets leave the store: hidden arguments, forgotten results, and calls without a result."""

import secrets

import pytest
from celery import chord, group

from buquet import CannotResubmit
from buquet.client.celery.canvas import call_text
from tests.contrib.celery.apps import declare, declare_tasks, prune_after, run_all, stored
from tests.dashboard.browser import open_page

SIZES = {"small": "", "large": secrets.token_hex(50_000)}


def is_in_store(app, text):
    store = app.queue.store
    return any(text.encode() in store.get(each.key).body for each in store.list(""))


@pytest.mark.parametrize("expires", [None, 365 * 86400])
def test_calls_are_pruned_if_their_results_are_elsewhere(make_app, tmp_path, clock, expires):
    app = make_app(result_backend=f"file://{tmp_path}", result_expires=expires)
    result = declare_tasks(app).echo.delay("hunter2")
    run_all(app)

    prune_after(app, clock, days=2)

    assert stored(app) == []
    assert result.result == "hunter2"


def test_slow_chord_keeps_its_parts_if_results_never_expire(make_app, tmp_path, clock):
    app = make_app(result_backend=f"file://{tmp_path}", result_expires=None)
    tasks = declare_tasks(app)
    quiet = declare(app, "quiet", ignore_result=True)(lambda: 1)
    slow = tasks.echo.s(2).set(countdown=30 * 86400)
    result = chord([quiet.s(), slow], tasks.total.s()).delay()
    app.worker.drain()

    prune_after(app, clock, days=20)
    run_all(app)

    assert result.result == 3


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("has_hook", [False, True])
def test_forget_deletes_the_result(app, record_signal, size, has_hook):
    if has_hook:
        record_signal("task_postrun")
    result = declare(app, "make")(lambda: "hunter" + "2" + SIZES[size]).delay()
    run_all(app)
    assert is_in_store(app, "hunter2")

    result.forget()

    assert not is_in_store(app, "hunter2")
    assert result.state == "PENDING"


def test_forget_deletes_the_results_of_a_chords_parts(app_with_each_backend):
    app = app_with_each_backend
    make = declare(app, "make")(lambda: "hunter2")
    result = chord([make.s()], declare_tasks(app).echo.si()).delay()
    run_all(app)

    result.forget()

    assert not is_in_store(app, "hunter2")


def test_chord_gets_the_result_of_a_part_that_was_forgotten_early(app):
    tasks = declare_tasks(app)
    result = chord([tasks.echo.s(1), tasks.echo.s(2).set(countdown=60)], tasks.total.s()).delay()
    app.worker.drain()

    result.parent.results[0].forget()
    run_all(app)

    assert result.get(timeout=0) == 3


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_completed_calls_forget_hidden_arguments_and_those_of_later_steps(
    make_app, serializer, size
):
    app = make_app(task_serializer=serializer, accept_content=[serializer], result_extended=True)
    tasks = declare_tasks(app)
    received = []

    @declare(app, "login", bind=True)
    def login(self, *_, password):
        if self.request.retries == 0:
            raise self.retry(kwargs={"password": password + "!"}, countdown=0)
        received.append(password[:7])

    def hidden():
        return login.s(password="hunter2" + SIZES[size]).set(kwargsrepr="{'password': '***'}")

    hidden().delay()
    (tasks.echo.s(1) | tasks.add.s(1) | hidden()).delay()
    tasks.echo.apply_async(link=hidden())
    tasks.echo.apply_async(link_error=hidden())
    chord([tasks.echo.s(1), tasks.echo.s(2).set(countdown=60)], hidden()).delay()
    (tasks.echo.s() | group(hidden(), tasks.echo.s() | hidden())).delay()
    run_all(app)

    assert received == ["hunter2"] * 6
    assert not is_in_store(app, "hunter2")
    assert [task.id for task in app.queue.list() if "body" in (task.input or {})] == []


def test_completed_call_still_shows_its_argsrepr_but_cannot_be_resubmitted(app):
    login = declare(app, "login")(lambda user, password: None)
    login.apply_async(("ann", "hunter2"), argsrepr="('ann', '***')")

    run_all(app)

    [task] = app.queue.list(input={"user": "ann"})
    assert call_text(task) == "login('ann', '***')"
    assert "'***'" in open_page(app.queue, f"/tasks/{task.id}").text
    with pytest.raises(CannotResubmit):
        app.queue.resubmit(task.id)


@pytest.mark.parametrize("action", ["replay", "resubmit"])
def test_failed_call_keeps_its_hidden_arguments_until_it_has_completed(app, action):
    stock = []
    login = declare(app, "login")(lambda password: stock.pop() + len(password))
    result = login.apply_async(("hunter2",), argsrepr="***")
    run_all(app)

    stock.append(0)
    [failed] = app.queue.list("failed")
    again = getattr(app.queue, action)(failed.id)
    run_all(app)

    assert app.AsyncResult(result.id).result == 7
    assert "hunter2" not in str(app.queue.get(again.id).input)


@pytest.mark.parametrize("is_by_name", [False, True])
def test_tasks_own_forget_input_still_covers_a_failure(make_app, is_by_name):
    app = make_app()
    sender = make_app(app.queue) if is_by_name else app
    declare(app, "login", buquet={"forget_input": "ended"})(lambda *_: 1 / 0)

    sender.send_task("login", ("ann-smith", "hunter2"), argsrepr="('ann-smith', '***')")
    run_all(app)

    assert not is_in_store(app, "hunter2")
    assert not is_in_store(app, "ann-smith")
