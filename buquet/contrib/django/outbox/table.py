"""Finds the outbox in a site's databases, and converts between tasks and its rows."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from secrets import token_hex
from typing import Any

from attrs import asdict
from django.apps import apps
from django.conf import settings
from django.db import DatabaseError, OperationalError, connections, router, transaction
from django.utils import timezone

from buquet.client.intake import Intake
from buquet.client.submit import unique
from buquet.client.submit.build import Item
from buquet.contrib.django.outbox import threads
from buquet.core import defaults, id_runs
from buquet.core.retry import RetryPolicy
from buquet.handlers import resolve

TABLE_NAME = "buquet_outbox"
"""The label of the outbox app, and the name of its table."""

APP_MODULE = "buquet.contrib.django.outbox"

PER_TENANT_WARNING = (
    "The outbox is not used, since no relay reads the tables of tenants. So a crash or an outage "
    f"can lose tasks. List {APP_MODULE} in SHARED_APPS only, and drop each tenant's "
    f"table {TABLE_NAME}."
)

_DATETIME_CONVERTERS = (datetime.isoformat, datetime.fromisoformat)
_TIMEDELTA_CONVERTERS = (timedelta.total_seconds, lambda seconds: timedelta(seconds=seconds))
_JSON_CONVERTERS_BY_OPTION: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "schedule_at": _DATETIME_CONVERTERS,
    "expires_at": _DATETIME_CONVERTERS,
    "unique_for": _TIMEDELTA_CONVERTERS,
    "idempotency_ttl": _TIMEDELTA_CONVERTERS,
    "retry_policy": (asdict, lambda fields: RetryPolicy(**fields)),
    "queue_name": ("".join, resolve.StoredQueueName),
    "depends_on": (str, resolve.PackedDependencies),
    "headers": (dict, dict),
}
"""The encoder and decoder of each option that is not JSON."""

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
    return is_allowed() or threads.start_outside_of_request(is_allowed).result()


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
    return apps.get_model(TABLE_NAME, "Row").objects.using(database).order_by("pk")


def write(database: str, backend: str, item: Item, now: datetime) -> Any:
    """Save a task as an outbox row, and return the row.

    A delay or a ttl is saved as an absolute time. Like all changes of outbox rows, this sends no
    Django model signal.
    """
    terms = resolve.terms(item.options, now)
    key = unique.key_of(item)
    is_scheduled = item.options.get("schedule_at") is not None or terms.available_at > now
    resolved: Any = {
        "schedule_at": terms.available_at if is_scheduled else None,
        "expires_at": terms.expires_at,
        "timeout_seconds": terms.timeout_seconds,
        "unique_for": key.remembered_for,
        "idempotency_ttl": None,
    }
    written: dict[str, Any] = dict(resolve.merged(item.options, resolved))
    written |= {
        name: to_json(written[name])
        for name, (to_json, _) in _JSON_CONVERTERS_BY_OPTION.items()
        if written.get(name) is not None
    }
    # Version 0.5 can't relay a row that has these options.
    if not item.queue_name:
        written.pop("queue_name", None)
    if not terms.forget_input:
        written.pop("forget_input", None)
    call = {"type": item.declared_type, "input": item.input, "note": item.note, "options": written}
    receipt = token_hex(8)
    row = rows(database).model(
        created_at=timezone.now(),
        backend=backend,
        name=item.name,
        batch_id=key.batch_id,
        call=json.dumps(call | {"receipt": receipt}),
    )
    rows(database).bulk_create([row])
    # MySQL does not return the primary key.
    return row if row.pk else rows(database).get(batch_id=key.batch_id, call__contains=receipt)


def delete(database: str, pk: int) -> bool:
    """Delete a row, and return whether it was still there.

    Rows are only ever changed by id. With any other condition, MariaDB waits for the open
    transactions whose rows it meets.
    """
    with connections[database].cursor() as cursor:
        cursor.execute(f"DELETE FROM {TABLE_NAME} WHERE id = %s", [pk])  # noqa: S608 -- a constant
        return bool(cursor.rowcount)


def dependencies(row: Any) -> set[str]:
    """Return the batches that a row's task depends on."""
    with suppress(Exception):  # the submit of a damaged row reports it
        return set(id_runs.by_batch(json.loads(row.call)["options"].get("depends_on") or ""))
    return set()


def read(row: Any, intake: Intake) -> tuple[Item, str]:
    """Return the task in an outbox row, and the row's receipt: a token that detects repeats."""
    call = json.loads(row.call)
    options = call["options"]
    options |= {
        name: from_json(options[name])
        for name, (_, from_json) in _JSON_CONVERTERS_BY_OPTION.items()
        if options.get(name) is not None
    }
    input = defaults.with_flags_from_note(call["input"], call["note"])
    return intake.item(call["type"], input, options), call["receipt"]
