"""A task's transaction hides no state, and its use of the store swallows no soft time limit."""

import signal

import pytest
from billiard import pool
from celery.exceptions import SoftTimeLimitExceeded

from buquet.contrib.celery import soft_limits
from buquet.contrib.celery.attempt import running
from tests.contrib.celery.apps import declare, declare_tasks


class OpenTransaction:
    def save_on_commit(self, _save):
        """Never commit."""


def test_update_state_does_not_wait_for_a_transaction(app, monkeypatch):
    reported = []

    @declare(app, "export", bind=True)
    def export(self):
        with monkeypatch.context() as patch:
            patch.setattr(app.queue.intake, "open_transaction", lambda **_: OpenTransaction())
            self.update_state(state="PROGRESS", meta={"row": 7})
        reported.append(running.get().context._claim.progress.data)

    export.delay()
    app.worker.drain()

    assert [data and data["result"] for data in reported] == [{"row": 7}]


@pytest.fixture
def _in_child():
    """Handle the signal of a soft time limit as a child in the pool does."""
    before = signal.signal(pool.SIG_SOFT_TIMEOUT, pool.soft_timeout_sighandler)
    soft_limits.handle_signal()
    yield
    signal.signal(pool.SIG_SOFT_TIMEOUT, before)


@pytest.mark.usefixtures("_in_child")
@pytest.mark.parametrize("place", ["observer", "hook"])
def test_soft_time_limit_during_delay_reaches_the_caller(app, place):
    tasks = declare_tasks(app)
    steps = []

    def exceed_limit(*_):
        signal.raise_signal(pool.SIG_SOFT_TIMEOUT)
        steps.append("went on")

    if place == "observer":
        app.queue.ledger.observers.append(exceed_limit)
    else:

        @app.queue.middleware
        def catch_errors(_submission):
            app.queue.hooks.call_and_log_errors(exceed_limit)
            yield

    with pytest.raises(SoftTimeLimitExceeded):
        tasks.echo.delay()

    # An observer runs while the ledger holds locks, so it must not be interrupted.
    assert steps == (["went on"] if place == "observer" else [])
