"""What a running call still sends once it has been lost, or an operator has cancelled it."""

from types import SimpleNamespace

import pytest
from celery import chord, group
from celery.exceptions import ChordError

from buquet import StoreUnavailable
from buquet.contrib.celery import records
from tests.contrib.celery.apps import (
    declare,
    declare_tasks,
    queue_without_app,
    run_all,
    sweep_without_app,
)

FOLLOW_UPS = {
    "step": lambda first, tasks: first | tasks.echo.si("ship") | tasks.echo.si("mail"),
    "link": lambda first, tasks: first.set(link=[tasks.echo.si("ship")]),
    "links": lambda first, tasks: first.set(link=[tasks.echo.si("ship"), tasks.add.si(1, 2)]),
    "group": lambda first, tasks: first | group(tasks.echo.si("ship"), tasks.echo.si("mail")),
    "chord": lambda first, tasks: first | chord([tasks.echo.si("ship")], tasks.echo.si("mail")),
}


@pytest.fixture
def shop(app_with_each_backend, clock):
    """An app whose task `charge` calls `shop.meanwhile` while it runs for the first time."""
    app = app_with_each_backend
    shop = SimpleNamespace(app=app, tasks=declare_tasks(app), refunds=[])

    def charge(self):
        if not self.request.delivery_info["redelivered"]:
            shop.meanwhile(self)
        return 1

    def lose_call(_task=None):
        clock.advance(hours=1)
        sweep_without_app(app)

    def cancel_call(_task=None):
        [running] = app.queue.list("running")
        queue_without_app(app).cancel(running.id)

    @declare(app, "refund")
    def refund(request, error, _traceback):
        shop.refunds.append(type(error).__name__)

    shop.charge = declare(app, "charge", bind=True)(charge)
    shop.first = shop.charge.s().set(task_id="charge").on_error(refund.s())
    shop.lose_call = lose_call
    shop.cancel_call = cancel_call
    return shop


@pytest.mark.parametrize("follow_up", FOLLOW_UPS)
def test_lost_call_runs_its_errback_and_not_its_next_step(shop, follow_up):
    shop.meanwhile = shop.lose_call

    FOLLOW_UPS[follow_up](shop.first, shop.tasks).delay()
    run_all(shop.app)

    assert shop.refunds == ["WorkerLostError"]
    assert shop.tasks.calls == []
    assert shop.app.AsyncResult("charge").state == "FAILURE"


@pytest.mark.parametrize("action", ["delay", "replace", "retry", "raise"])
def test_lost_call_sends_nothing_from_its_own_code(shop, action):
    def lose_and_act(task):
        shop.lose_call()
        if action == "delay":
            shop.tasks.echo.delay("ship")
        elif action == "replace":
            task.replace(shop.tasks.echo.si("ship"))
        elif action == "retry":
            task.retry(countdown=0, priority=5)
        else:
            raise ValueError("declined")

    shop.meanwhile = lose_and_act

    shop.first.delay()
    run_all(shop.app)

    assert shop.refunds == ["WorkerLostError"]
    assert [task.name for task in shop.app.queue.list() if task.attempt] == ["charge"]


def test_call_that_is_lost_while_it_waits_for_the_store_sends_no_next_step(shop, monkeypatch):
    def lose_during_outage(*_, **__):
        monkeypatch.undo()
        shop.lose_call()
        raise StoreUnavailable("down")

    shop.meanwhile = lambda _: monkeypatch.setattr(shop.app.queue, "submit", lose_during_outage)

    FOLLOW_UPS["step"](shop.first, shop.tasks).delay()
    run_all(shop.app)

    assert shop.refunds == ["WorkerLostError"]
    assert shop.tasks.calls == []


def after_the_next_send(monkeypatch, action):
    store_call = records.store_call

    def store_and_act(*arguments):
        monkeypatch.undo()
        store_call(*arguments)
        action()

    return lambda _: monkeypatch.setattr(records, "store_call", store_and_act)


def test_call_that_is_lost_after_sending_its_next_step_runs_no_errback(shop, monkeypatch):
    shop.meanwhile = after_the_next_send(monkeypatch, shop.lose_call)

    result = FOLLOW_UPS["step"](shop.first, shop.tasks).delay()
    run_all(shop.app)

    assert shop.refunds == []
    assert shop.tasks.calls == [("echo", "ship"), ("echo", "mail")]
    assert result.result == "mail"


def test_lost_call_with_acks_late_leaves_its_link_to_the_next_attempt(shop):
    shop.charge.acks_late = True
    shop.meanwhile = shop.lose_call

    FOLLOW_UPS["link"](shop.first, shop.tasks).delay()
    run_all(shop.app)

    assert shop.tasks.calls == [("echo", "ship")]


@pytest.mark.parametrize("follow_up", FOLLOW_UPS)
def test_cancelling_a_running_call_revokes_its_later_steps(shop, follow_up):
    shop.meanwhile = shop.cancel_call

    result = FOLLOW_UPS[follow_up](shop.first, shop.tasks).delay()
    run_all(shop.app)

    assert shop.tasks.calls == []
    assert shop.refunds == []
    assert shop.app.AsyncResult("charge").result == 1
    if "link" not in follow_up:
        assert {each.state for each in getattr(result, "results", [result])} == {"REVOKED"}


def test_cancel_just_after_the_next_step_was_sent_holds(shop, monkeypatch):
    shop.meanwhile = after_the_next_send(monkeypatch, shop.cancel_call)

    result = FOLLOW_UPS["step"](shop.first, shop.tasks).delay()
    run_all(shop.app)

    assert shop.tasks.calls == []
    assert (result.parent.state, result.state) == ("REVOKED", "REVOKED")


def test_cancelling_a_running_part_fails_its_chord(shop):
    shop.meanwhile = shop.cancel_call

    result = chord([shop.first], shop.tasks.total.s()).delay()
    run_all(shop.app)

    assert shop.tasks.calls == []
    assert isinstance(result.result, ChordError)


@pytest.mark.parametrize("replacement", ["call", "chain", "group"])
@pytest.mark.parametrize("is_in_chord", [False, True])
def test_cancelled_call_sends_no_replacement(shop, replacement, is_in_chord):
    ship, mail = shop.tasks.echo.si("ship"), shop.tasks.echo.si("mail")

    def cancel_and_replace(task):
        shop.cancel_call()
        task.replace({"call": ship, "chain": ship | mail, "group": group(ship, mail)}[replacement])

    shop.meanwhile = cancel_and_replace
    first, last = shop.charge.s().set(task_id="charge"), shop.tasks.echo.si("last")

    result = (chord([first], last) if is_in_chord else first | last).delay()
    run_all(shop.app)

    assert shop.tasks.calls == []
    assert shop.app.AsyncResult("charge").state == "REVOKED"
    assert result.state == ("FAILURE" if is_in_chord else "REVOKED")


def test_cancelled_call_still_sends_its_own_calls_and_its_errbacks(shop):
    def cancel_and_fail(_task):
        shop.cancel_call()
        shop.tasks.add.delay(1, 2)
        raise ValueError("declined")

    shop.meanwhile = cancel_and_fail

    (shop.first | shop.tasks.echo.si("ship")).on_error(shop.tasks.total.si([])).delay()
    run_all(shop.app)

    assert sorted(shop.tasks.calls) == [("add", 1, 2), ("total", [])]


def test_celerys_revoke_lets_the_chain_of_a_running_call_go_on(shop):
    shop.meanwhile = lambda task: shop.app.control.revoke(task.request.id)

    result = FOLLOW_UPS["step"](shop.first, shop.tasks).delay()
    run_all(shop.app)

    assert result.result == "mail"
