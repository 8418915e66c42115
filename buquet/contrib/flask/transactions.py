"""Lets a Flask app's submits wait for its session, until their request, task or command succeeds.

A view may never commit again after a call. So when the work of an application context succeeds,
the calls that still wait, and don't need a commit, are stored.
"""

import sys
from collections.abc import Callable
from typing import Any

import click
from attrs import frozen
from flask import Flask, appcontext_tearing_down, current_app, g, has_app_context
from sqlalchemy.orm import Session

from buquet.client.capture import Captured
from buquet.client.intake import NewTask
from buquet.client.queue import Queue
from buquet.contrib.flask.sessions import sessions_in_use
from buquet.contrib.sqlalchemy.outbox import Outbox
from buquet.contrib.sqlalchemy.transactions import (
    Leftovers,
    add_call,
    add_task,
    has_uncommitted_writes,
    save_on_commit,
    store_all,
)

_LEFTOVERS = "_buquet_leftovers"
_CALLS_TO_STORE = "_buquet_calls_to_store"


@frozen
class AppTransaction:
    """The transaction of a session that has uncommitted writes."""

    _session: Session
    _queue: Queue
    _outbox: Outbox | None

    def submit(self, call: Captured) -> None:
        """Submit a call at the commit or, without a rollback, when the current work succeeds."""
        add_call(self._session, self._queue, call, self._outbox, _leftovers(), needs_commit=False)

    def save_on_commit(self, save: Callable[[], None]) -> None:
        """Call a function at the commit, in place of the previous such function."""
        save_on_commit(self._session, save)


def open_transaction(db: Any, queue: Queue, outbox: Outbox | None) -> AppTransaction | None:
    """Return the transaction that a submit must wait for; None if no session has writes."""
    session = next(filter(has_uncommitted_writes, sessions_in_use(db)), None)
    return None if session is None else AppTransaction(session, queue, outbox)


def submit_on_commit(task: NewTask, session: Any, queue: Queue, outbox: Outbox | None) -> str:
    """Submit a task at the commit or, if there is nothing to commit, when the work succeeds."""
    return add_task(task, session, queue, outbox, _leftovers() if has_app_context() else None)


def end_request(*, has_succeeded: bool) -> None:
    """Decide about the calls that a request has left waiting, and store them."""
    if (leftovers := g.pop(_LEFTOVERS, None)) is not None:
        store_all(leftovers.take(has_succeeded=has_succeeded))


def _leftovers() -> Leftovers:
    # Flask calls the last teardown function first. Ours must see the sessions before they end.
    functions = current_app.teardown_appcontext_funcs
    if not functions or functions[-1] is not _end_context:
        functions.append(_end_context)
    found: Leftovers = g.setdefault(_LEFTOVERS, Leftovers())
    return found


def _end_context(error: BaseException | None) -> None:
    if (leftovers := g.pop(_LEFTOVERS, None)) is None:
        return
    if error is None and click.get_current_context(silent=True):
        error = sys.exception()  # Click before 8.2 doesn't pass on a command's exception
    code = getattr(error, "exit_code", getattr(error, "code", 1))
    is_clean_exit = isinstance(error, SystemExit | click.exceptions.Exit) and not code
    setattr(g, _CALLS_TO_STORE, leftovers.take(has_succeeded=error is None or is_clean_exit))


def _store_after_teardown(_app: Flask, **_: object) -> None:
    """In a teardown function, an error of the store would keep the others from closing sessions."""
    if calls := g.pop(_CALLS_TO_STORE, None):
        store_all(calls)


appcontext_tearing_down.connect(_store_after_teardown)
