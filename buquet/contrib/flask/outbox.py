"""Finds a Flask app's outbox table for its workers and commands, which have no session at hand."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from attrs import frozen
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.orm import Session, scoped_session

from buquet.client.queue import Queue
from buquet.contrib.flask.sessions import has_writes_in_memory
from buquet.contrib.sqlalchemy.outbox import Outbox, bind_of, logger, relay_of, require_outbox
from buquet.contrib.sqlalchemy.table import ContextFactory, SqlAlchemyTable
from buquet.outbox import problems
from buquet.outbox.relay import Relay

UNKNOWN_DATABASE_WARNING = (
    "Tasks that are left in the outbox won't be forwarded, because buquet can't find its database. "
    "Use Flask-SQLAlchemy, or pass a scoped_session that is bound to an engine, as in "
    "init_app(app, outbox=outbox, sessions=[Session])."
)


@frozen
class AppOutbox:
    """The outbox of an app. Call its methods in the app's context, with its Flask-SQLAlchemy."""

    outbox: Outbox
    _sessions: Iterable[scoped_session[Any]]
    _context: ContextFactory
    """Provides the app's context in a thread that lacks it."""

    def __attrs_post_init__(self) -> None:
        require_outbox(self.outbox)

    def relays(self, db: Any, queue: Queue) -> list[Relay]:
        """Return the relays from the outbox to a queue."""
        tables = self._tables(db)
        if not tables:
            logger.warning("%s", UNKNOWN_DATABASE_WARNING)
        # In an in-memory database, a relay would commit the changes that a test has only flushed.
        if any(table.needs_callers_thread() for table in tables) and has_writes_in_memory():
            return []
        return [relay_of(table, queue) for table in tables]

    def doctor_checks(self, db: Any, queue: Queue) -> Iterator[tuple[str, str, str]]:
        """Yield the outbox's checks for `doctor`."""
        tables = self._tables(db)
        if not tables:
            yield "outbox", UNKNOWN_DATABASE_WARNING, ""
        for table in tables:
            yield from problems.doctor_checks(table, lambda _: queue)

    def is_in_database_of(self, db: Any, session: Session) -> bool:
        """Return whether the app's workers would find a row that a session writes."""
        with suppress(UnboundExecutionError):
            url = bind_of(self.outbox, session).engine.url
            return any(bind.engine.url == url for bind in self._binds(db))
        return False

    def _tables(self, db: Any) -> list[SqlAlchemyTable]:
        return [SqlAlchemyTable(self.outbox.table, bind, self._context) for bind in self._binds(db)]

    def _binds(self, db: Any) -> set[Engine | Connection]:
        table = self.outbox.table
        metadatas = getattr(db, "metadatas", {})
        binds = {db.engines[key] for key in metadatas if metadatas[key] is table.metadata}
        if not binds:
            binds = set() if db is None else {db.engine}
            for scoped in self._sessions:
                with scoped.session_factory() as session, suppress(UnboundExecutionError):
                    binds.add(bind_of(self.outbox, session))
        # A routing session may write to another engine. It may also need a request to choose one.
        with suppress(Exception), db.session.session_factory() as session:
            if isinstance(bind := bind_of(self.outbox, session), Engine):
                binds.add(bind)
        return binds
