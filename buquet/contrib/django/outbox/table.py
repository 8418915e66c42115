"""Finds the outbox in a site's databases, and converts between tasks and its rows."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timedelta
from secrets import token_hex
from typing import Any

from attrs import asdict
from django.apps import apps
from django.db import OperationalError, connections, router, transaction
from django.utils import timezone

from buquet.client.intake import Intake
from buquet.client.submit import resolve, unique
from buquet.client.submit.build import Item
from buquet.core import defaults
from buquet.core.retry import RetryPolicy

NAME = "buquet_outbox"
"""The label of the app, and the name of its table."""

OWN_SCOPE = "on commit"
"""The scope of the random key that gives a task without a key its id."""

_MOMENT = (datetime.isoformat, datetime.fromisoformat)
_SPAN = (lambda span: span and span.total_seconds(), lambda seconds: timedelta(seconds=seconds))
_CONVERTERS: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "schedule_at": _MOMENT,
    "expires_at": _MOMENT,
    "unique_for": _SPAN,
    "idempotency_ttl": _SPAN,
    "retry_policy": (asdict, lambda fields: RetryPolicy(**fields)),
    "depends_on": (str, resolve.Needs),
    "headers": (dict, dict),
}
"""For each option that is not JSON: how to write it, and how to read it."""

_migrated: set[tuple[str, str]] = set()


def databases() -> list[str]:
    """Return the databases that should have the table: none, unless the app is installed."""
    if not apps.ready or not apps.is_installed("buquet.contrib.django.outbox"):
        return []
    return [
        alias
        for alias, settings in connections.settings.items()
        if settings["ENGINE"] != "django.db.backends.dummy"
        and router.allow_migrate_model(alias, rows(alias).model)
    ]


def exists(database: str) -> bool:
    """Return whether a database has the table. Once it has, it is not asked again."""
    connection = connections[database]
    place = (database, connection.settings_dict["NAME"])
    if place not in _migrated:
        if connection.vendor == "sqlite" and connection.in_atomic_block:
            # A transaction that reads before it writes can't wait for SQLite's write lock.
            with suppress(OperationalError), transaction.atomic(database):
                rows(database).filter(pk=0).update(error="")
        if NAME in connection.introspection.table_names():
            _migrated.add(place)
    return place in _migrated


def missing(database: str) -> str:
    """Say that a database lacks the table, and what to do."""
    return (
        f"Database {database!r} has no outbox table, so a crash or an outage after its commits "
        f"can lose tasks. Run manage.py migrate --database {database}."
    )


def rows(database: str) -> Any:
    """Return the rows of a database, oldest first."""
    return apps.get_model(NAME, "Row").objects.using(database).order_by("pk")


def write(database: str, backend: str, item: Item, terms: resolve.Terms) -> Any:
    """Save a task as a row, with the absolute times of its terms."""
    options = resolve.merged(item.options, {"expires_at": terms.expires_at})
    is_scheduled = options.get("delay") or options.get("schedule_at")
    options = resolve.merged(options, {"schedule_at": terms.available_at if is_scheduled else None})
    written: dict[str, Any] = dict(options)
    for name, (convert, _) in _CONVERTERS.items():
        if written.get(name) is not None:
            written[name] = convert(written[name])
    call = {"type": item.task_type, "input": item.input, "note": item.note, "options": written}
    return rows(database).create(
        created_at=timezone.now(),
        backend=backend,
        name=item.name,
        batch_id=unique.key_of(item).batch_id,
        call=json.dumps(call | {"receipt": token_hex(8)}),
    )


def read(row: Any, intake: Intake) -> tuple[Item, str]:
    """Return the task of a row, and the receipt that identifies its call."""
    call = json.loads(row.call)
    options = call["options"]
    for name, (_, convert) in _CONVERTERS.items():
        if options.get(name) is not None:
            options[name] = convert(options[name])
    input = defaults.flagged(call["input"], call["note"])
    return intake.item(call["type"], input, options), call["receipt"]
