"""Declares the outbox table in SQLAlchemy, and runs its queries."""

# ruff: noqa: D102 -- `Table` documents its methods

import operator
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from datetime import datetime
from functools import lru_cache
from typing import Any, NamedTuple, cast

import sqlalchemy as sa
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.exc import DBAPIError, OperationalError, SQLAlchemyError
from sqlalchemy.pool import SingletonThreadPool, StaticPool
lazy from sqlalchemy.dialects.mysql import LONGTEXT

from buquet.client import hints
from buquet.clock import EPOCH, SystemClock
from buquet.errors import ConfigurationError
from buquet.outbox.rows import Row
from buquet.outbox.table import NOT_SERIALIZABLE_SQL, TABLE_NAME, Condition, Table

ContextFactory = Callable[[], AbstractContextManager[object]]

IS_OWN_STATEMENT = "buquet_outbox"
"""The execution option that keeps a change to the outbox from counting as a write of the app."""

_COMPARISON_BY_LOOKUP: dict[str, Callable[[Any, Any], Condition]] = {
    "": operator.eq,
    "gt": operator.gt,
    "gte": operator.ge,
    "lt": operator.lt,
    "lte": operator.le,
    "in": lambda column, values: column.in_(values),
    "contains": lambda column, text: column.contains(text, autoescape=True),
    "endswith": lambda column, text: column.endswith(text, autoescape=True),
}

_MISSING_TABLE_CODES = re.compile(r"no such table|42P01|42S02|^\(1146,")
"""How SQLite, PostgreSQL and the drivers for MariaDB report a missing table."""

_clock = SystemClock()


class MissingOutboxTable(ConfigurationError):
    """Raised if a database has no outbox table."""


def declare_table(metadata: sa.MetaData) -> sa.Table:
    """Add the outbox table to `metadata`, unless it has it. `Row` describes the columns."""
    # MariaDB's TEXT holds only 64 kB, and its default character set may be Latin-1.
    long_text = LONGTEXT(charset="utf8mb4")
    text = sa.Text().with_variant(long_text, "mysql").with_variant(long_text, "mariadb")
    return sa.Table(
        TABLE_NAME,
        metadata,
        sa.Column("id", sa.BigInteger().with_variant(sa.Integer(), "sqlite"), primary_key=True),
        sa.Column("created_at", sa.DateTime(), nullable=False),
        sa.Column("backend", sa.String(255), nullable=False),
        sa.Column("name", text, nullable=False),
        sa.Column("batch_id", sa.String(36), nullable=False),
        sa.Column("call", text, nullable=False),
        sa.Column("error", text, nullable=False),
        sa.Column("retry_at", sa.DateTime()),
        sa.Index(f"ix_{TABLE_NAME}_batch_id", "batch_id"),
        # If SQLite reused ids, a slow relay would delete a new row in place of a submitted one.
        sqlite_autoincrement=True,
        keep_existing=True,
    )


class SqlAlchemyTable(Table):
    """The outbox table of an engine, or of the connection that a session is bound to.

    Queries run inside `context()` if the engine's listeners fail without it.
    """

    sql_shell = "your database's shell"
    sweep_command = f"{hints.FLASK_PROGRAM} sweep"
    tenant_advice = (
        "If each tenant has a schema, keep one outbox for all of them, with "
        'Outbox(MetaData(schema="public")).'
    )
    errors = (SQLAlchemyError, MissingOutboxTable)
    missing_error = MissingOutboxTable

    def __init__(
        self, table: sa.Table, bind: Engine | Connection, context: ContextFactory = nullcontext
    ) -> None:
        self._context = context
        self._needs_context = False
        self._table = table
        self._statements = _statements_of(table)
        self._bind = bind
        self.database = bind.engine.url.database or bind.engine.name
        translations = bind.get_execution_options().get("schema_translate_map") or {}
        self.schema = translations.get(table.schema, table.schema)
        # On a shared connection, a poll would commit whatever another thread has written so far.
        self.can_poll = not self.needs_callers_thread()

    def insert(self, connection: Connection, values: dict[str, str]) -> int:
        """Add a row in the transaction of `connection`, and return its id."""
        row = {**values, "created_at": self.now(), "error": ""}
        with self._explaining_missing_table():
            result = _execute(connection, self._statements.insert, row)
        return int(result.inserted_primary_key[0])

    def undo_insert(self, connection: Connection, row_id: int) -> None:
        """Delete a row in the transaction that has added it."""
        _execute(connection, self._statements.delete, {"row_id": row_id})

    def where(self, **lookups: Any) -> Condition:
        conditions = []
        for name, value in lookups.items():
            column, _, lookup = name.partition("__")
            conditions.append(_COMPARISON_BY_LOOKUP[lookup](self._table.c[column], value))
        return sa.and_(sa.true(), *conditions)

    def select(self, condition: Condition, *columns: str, limit: int | None = None) -> list[Any]:
        query = _select(self._table, columns).where(condition)
        query = query.limit(limit)
        return self._run(lambda connection: list(connection.execute(query)))

    def first_with_key(self, batch_id: str, min_id: int, max_id: int) -> Row | None:
        query = self._statements.first_with_key
        values = {"key": batch_id, "min_id": min_id, "max_id": max_id}
        found = self._run(lambda connection: connection.execute(query, values).first())
        return Row(*found) if found else None

    def count_by_backend(self, condition: Condition) -> dict[str, int]:
        backend = self._table.c.backend
        query = sa.select(backend, sa.func.count()).where(condition).group_by(backend)
        return self._run(lambda connection: {row[0]: row[1] for row in connection.execute(query)})

    def still_has(self, row_id: int) -> bool:
        query = sa.select(self._table.c.id).where(self.where(id=row_id)).with_for_update()
        return self._run(lambda connection: connection.execute(query).first() is not None)

    def update(self, condition: Condition, **values: Any) -> bool:
        return self._change(self._table.update().where(condition).values(values))

    def delete(self, row_id: int) -> bool:
        return self._change(self._statements.delete, {"row_id": row_id})

    def query_postgresql(self, sql: str) -> list[Any]:
        if self._bind.dialect.name != "postgresql":
            return []
        return self._run(lambda connection: list(connection.exec_driver_sql(sql)))

    def harmless_read(self) -> Condition | None:
        connection = self._bind
        if not (isinstance(connection, Connection) and connection.in_transaction()):
            return sa.true()
        if connection.dialect.name == "postgresql":
            return sa.literal_column(f"({NOT_SERIALIZABLE_SQL})", sa.Boolean())
        is_serializable = _isolation_level_of(connection) == "SERIALIZABLE"
        return None if is_serializable and connection.dialect.name != "sqlite" else sa.true()

    def take_write_lock(self) -> None:
        connection = cast(Connection, self._bind)
        # Until its first write, SQLite's driver normally runs each statement by itself.
        if getattr(connection.connection.dbapi_connection, "in_transaction", False):
            with suppress(OperationalError):
                _execute(connection, self._table.delete().where(sa.false()))

    def is_translated(self) -> bool:
        return self.schema not in (self._table.schema, self._bind.dialect.default_schema_name)

    def now(self) -> datetime:
        return _clock.now().replace(tzinfo=None)  # in UTC, since only PostgreSQL has time zones

    def is_in_transaction(self) -> bool:
        return isinstance(self._bind, Connection) and self._bind.in_transaction()

    def needs_callers_thread(self) -> bool:
        is_in_memory = isinstance(self._bind.engine.pool, StaticPool | SingletonThreadPool)
        return is_in_memory or isinstance(self._bind, Connection)

    def _change(self, statement: Any, values: dict[str, Any] | None = None) -> bool:
        return self._run(lambda connection: bool(_execute(connection, statement, values).rowcount))

    def _run[T](self, query: Callable[[Connection], T]) -> T:
        # Leaving the context calls the app's teardown functions, which might close the session
        # of a running task. So only an app whose listeners need the context gets it.
        if not self._needs_context:
            try:
                with self._connected() as connection:
                    return query(connection)
            except RuntimeError:  # Flask's "Working outside of application context"
                self._needs_context = True
        with self._context(), self._connected() as connection:
            return query(connection)

    @contextmanager
    def _connected(self) -> Iterator[Connection]:
        """Yield a connection for one statement. Holding it for longer could exhaust the pool."""
        with self._explaining_missing_table(), ExitStack() as stack:
            connection = self._bind
            if isinstance(connection, Engine):
                connection = _without_strict_isolation(stack.enter_context(connection.connect()))
                # An app's listener may have begun a transaction, which we must commit too.
                stack.enter_context(connection.get_transaction() or connection.begin())
            elif not connection.in_transaction():
                stack.enter_context(connection.begin())
            yield connection

    @contextmanager
    def _explaining_missing_table(self) -> Iterator[None]:
        try:
            yield
        except DBAPIError as error:
            code = getattr(error.orig, "sqlstate", None) or getattr(error.orig, "pgcode", "")
            if not _MISSING_TABLE_CODES.search(f"{error.orig} {code}"):
                raise
            raise MissingOutboxTable(
                f"Database {self.database!r} has no table {self._table.fullname}. Create it with a "
                "migration (in Flask: flask db migrate, then flask db upgrade), or call "
                f"outbox.table.create(engine). {self.tenant_advice}"
            ) from error


class _Statements(NamedTuple):
    """The statements of every submit. Building one takes as long as running it."""

    insert: Any
    first_with_key: Any
    delete: Any


@lru_cache
def _statements_of(table: sa.Table) -> _Statements:
    in_range = table.c.id.between(sa.bindparam("min_id"), sa.bindparam("max_id"))
    with_key = _select(table, Row._fields).where(table.c.batch_id == sa.bindparam("key"), in_range)
    delete = table.delete().where(table.c.id == sa.bindparam("row_id"))
    return _Statements(table.insert(), with_key.limit(1), delete)


def _select(table: sa.Table, names: Sequence[str]) -> Any:
    columns = (
        sa.cast(each, _LenientTime()).label(each.name)
        if isinstance(each.type, sa.DateTime)
        else each
        for each in (table.c[name] for name in names)
    )
    return sa.select(*columns).order_by(table.c.id)


class _LenientTime(sa.types.TypeDecorator):  # type: ignore[type-arg]  # not generic in 1.4
    """Reads a time as text. One damaged time would otherwise fail the query for all rows."""

    impl = sa.String
    cache_ok = True

    def process_result_value(self, value: str | None, _dialect: object) -> datetime | None:
        if value is None:
            return None
        try:
            time = datetime.fromisoformat(value)
        except ValueError:
            time = EPOCH
        return time.replace(tzinfo=None)


def _execute(connection: Connection, change: Any, values: dict[str, Any] | None = None) -> Any:
    return connection.execute(change, values, execution_options={IS_OWN_STATEMENT: True})


def _isolation_level_of(connection: Connection) -> str | None:
    options = connection.get_execution_options()
    return options.get("isolation_level", connection.default_isolation_level)


def _without_strict_isolation(connection: Connection) -> Connection:
    """At PostgreSQL's stricter levels, a relay would fail if another one changed the same row."""
    level = _isolation_level_of(connection)
    if connection.dialect.name == "postgresql" and level in ("REPEATABLE READ", "SERIALIZABLE"):
        return connection.execution_options(isolation_level="READ COMMITTED")
    return connection
