"""Decides about the calls that still wait for a commit when their request, task or command ends."""

from contextlib import suppress

from sqlalchemy.exc import SQLAlchemyError

from buquet.client.transactions.commit import Call, names_of
from buquet.contrib.sqlalchemy.transactions import (
    Leftovers,
    State,
    Waiting,
    has_pending_changes,
    open_states,
    warn_if_dropped_by_mistake,
)
from buquet.errors import BuquetError

type Uncommitted = tuple[State, list[Call]]
"""A transaction with writes, and the calls that its request, task or command has left in it."""


def settle(leftovers: Leftovers, *, has_succeeded: bool) -> tuple[list[Call], list[Uncommitted]]:
    """Return the calls to store, as they have no writes to wait for, and those that have."""
    to_store: list[Call] = []
    uncommitted: list[Uncommitted] = []
    sessions, leftovers.sessions = leftovers.sessions, {}
    for outermost, session in sessions.items():
        outermost.leftovers.discard(leftovers)
        if outermost.is_rolled_back or outermost.is_committed:
            continue
        is_open = outermost in open_states(session)
        states = open_states(session) if is_open else [outermost]
        own = [each for state in states for each in state.waiting if each.leftovers is leftovers]
        has_writes = any(state.written_at > leftovers.started_at for state in states)
        if has_succeeded and not (has_writes or (is_open and has_pending_changes(session))):
            for state in states:
                state.waiting = [each for each in state.waiting if each.leftovers is not leftovers]
            if is_open:
                _remove_rows(own)
            to_store += [each.direct for each in own]
            continue
        submits = [each.call for each in own if not each.is_on_commit]
        if has_succeeded and submits:
            uncommitted.append((outermost, submits))
        outermost.has_outlived_success = has_succeeded and not submits
        if not is_open:
            warn_if_dropped_by_mistake(outermost, own)
    return to_store, uncommitted


def _remove_rows(waiting: list[Waiting]) -> None:
    """Delete the calls' rows from the outbox, or a later commit would repeat the calls."""
    with suppress(SQLAlchemyError):  # then nothing can commit the rows either
        for each in waiting:
            each.remove_row()


def require_commits(uncommitted: list[Uncommitted]) -> None:
    """Raise an error that names the calls whose transactions have still not been committed."""
    if lost := [call for state, calls in uncommitted if not state.is_committed for call in calls]:
        more = f" and {len(lost) - 10} more" if lost[10:] else ""
        raise BuquetError(
            f"These tasks were not submitted: {names_of(lost[:10])}{more}. They waited for writes "
            "that your code has neither committed nor rolled back. Before it returns, call "
            "session.commit() to save the writes and the tasks, or session.rollback() to discard "
            "both."
        )
