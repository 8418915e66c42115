"""Finds the outbox in a site's databases, and runs its queries."""

# ruff: noqa: D102 -- `Table` documents its methods

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, suppress
from contextvars import Context
from datetime import datetime
from functools import partial
from typing import Any, TypeVar, cast

from django.apps import apps
from django.conf import settings
from django.db import (
    DatabaseError,
    Error,
    OperationalError,
    ProgrammingError,
    connections,
    router,
    transaction,
)
from django.db.models import Count, Q
from django.utils import timezone

from buquet.client.submit.build import Item
from buquet.concurrency.threads import call_in_thread
from buquet.contrib.django.connections import ensuring_usable_connections
from buquet.outbox.rows import encode
from buquet.outbox.table import TABLE_NAME, Condition, Table

T = TypeVar("T")

APP_LABEL = "buquet_outbox"
APP_MODULE = "buquet.contrib.django.outbox"

PER_TENANT_WARNING = (
    "The outbox is not used, since no relay reads the tables of tenants. So a crash or an outage "
    f"can lose tasks. List {APP_MODULE} in SHARED_APPS only, and drop each tenant's "
    f"table {TABLE_NAME}."
)

_databases_with_table: set[tuple[str, str]] = set()


def is_installed() -> bool:
    """Return whether the outbox app is in INSTALLED_APPS."""
    return bool(apps.ready and apps.is_installed(APP_MODULE))


def databases() -> list[str]:
    """Return the databases that should have the outbox table; none if the app is not installed."""
    return list(filter(should_have_outbox, connections.settings)) if is_installed() else []


def should_have_outbox(database: str) -> bool:
    """Return whether the site's database routers allow the outbox table in a database.

    If they refuse, they are asked again outside the current request, since the router of
    django-tenants refuses shared apps while a tenant is active.
    """
    if connections.settings[database]["ENGINE"] == "django.db.backends.dummy":
        return False
    is_allowed = partial(_router_allows, database)
    return is_allowed() or _start_outside_of_request(is_allowed).result()


def _router_allows(database: str) -> bool:
    return bool(router.allow_migrate_model(database, rows(database).model))


def is_per_tenant() -> bool:
    """Return whether django-tenants gives each tenant an outbox table, hiding the shared table."""
    return any(name.startswith(APP_MODULE) for name in getattr(settings, "TENANT_APPS", ()))


def exists(database: str) -> bool:
    """Return whether a database has the outbox table. A positive answer is cached."""
    connection = connections[database]
    place = (database, connection.settings_dict["NAME"])
    if place not in _databases_with_table:
        if connection.vendor == "sqlite" and connection.in_atomic_block:
            # A transaction that reads before it writes can't wait for SQLite's write lock.
            with suppress(OperationalError), transaction.atomic(database):
                rows(database).filter(pk=0).update(error="")
        if TABLE_NAME in connection.introspection.table_names():
            _databases_with_table.add(place)
        elif not _router_allows(database):  # a tenant can use shared tables, but does not list them
            with suppress(DatabaseError), transaction.atomic(database):
                rows(database).exists()
                _databases_with_table.add(place)
    return place in _databases_with_table


def missing_table_warning(database: str) -> str:
    """Return the warning for a database that lacks the table."""
    return (
        f"Database {database!r} has no outbox table, so a crash or an outage after its commits "
        f"can lose tasks. Run manage.py migrate --database {database}."
    )


def rows(database: str) -> Any:
    """Return a queryset of a database's outbox rows, oldest first."""
    return apps.get_model(APP_LABEL, "Row").objects.using(database).order_by("pk")


def write(database: str, backend: str, item: Item, now: datetime) -> tuple[int, str]:
    """Save a task as an outbox row, and return the row's id and receipt."""
    values, receipt = encode(item, now)
    row = rows(database).model(created_at=timezone.now(), backend=backend, **values)
    rows(database).bulk_create([row])
    if not row.pk:  # MySQL does not return the primary key
        row = rows(database).get(batch_id=row.batch_id, call__contains=receipt)
    return int(row.pk), receipt


class DjangoTable(Table):
    """The outbox table of one of a site's databases. Its changes send no model signals."""

    sweep_command = "manage.py buquet sweep --backend {backend}"
    tenant_advice = f"If each tenant has a schema, keep {TABLE_NAME} only in the shared schema."
    errors = (Error,)
    missing_error = ProgrammingError

    def __init__(self, database: str) -> None:
        self.database = database
        self.sql_shell = f"manage.py dbshell --database {database}"

    def where(self, **lookups: Any) -> Condition:
        return Q(**lookups)

    def select(self, condition: Condition, *columns: str, limit: int | None = None) -> list[Any]:
        return list(rows(self.database).filter(condition).values_list(*columns, named=True)[:limit])

    def count_by_backend(self, condition: Condition) -> dict[str, int]:
        matching = rows(self.database).filter(condition)
        return dict(matching.order_by("backend").values_list("backend").annotate(Count("pk")))

    def still_has(self, row_id: int) -> bool:
        connection = connections[self.database]
        lock = " FOR UPDATE" if connection.features.has_select_for_update else ""
        with connection.cursor() as cursor:  # `select_for_update` would need a transaction
            cursor.execute(f"SELECT id FROM {TABLE_NAME} WHERE id = %s{lock}", [row_id])  # noqa: S608 -- constants
            return bool(cursor.fetchall())

    def update(self, condition: Condition, **values: Any) -> bool:
        return bool(rows(self.database).filter(condition).update(**values))

    def delete(self, row_id: int) -> bool:
        with connections[self.database].cursor() as cursor:
            cursor.execute(f"DELETE FROM {TABLE_NAME} WHERE id = %s", [row_id])  # noqa: S608 -- a constant
            return bool(cursor.rowcount)

    def query_postgresql(self, sql: str) -> list[Any]:
        if connections[self.database].vendor != "postgresql":
            return []
        with connections[self.database].cursor() as cursor:
            cursor.execute(sql)
            return list(cursor.fetchall())

    def now(self) -> datetime:
        return cast(datetime, timezone.now())

    def is_in_transaction(self) -> bool:
        return bool(connections[self.database].in_atomic_block)

    def needs_callers_thread(self) -> bool:
        connection = connections[self.database]
        is_in_memory = connection.vendor == "sqlite" and connection.is_in_memory_db()
        return is_in_memory or self.is_in_transaction()

    def is_bypassed(self) -> bool:
        return not exists(self.database)

    def call_in_thread(self, query: Callable[[], T]) -> Future[T]:
        return _start_outside_of_request(query)

    def polling(self) -> AbstractContextManager[object]:
        return ensuring_usable_connections()


def _start_outside_of_request(function: Callable[[], T]) -> Future[T]:
    """Call a function in a thread, with new connections and without the caller's context."""

    def run() -> T:
        try:
            return function()
        finally:
            connections.close_all()

    return call_in_thread(Context().run, run, name="outbox")
