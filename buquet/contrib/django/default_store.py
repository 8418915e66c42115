"""Warns if a production site keeps its tasks in the default file, which a deploy may delete."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from django.conf import settings

from buquet.client.queue import Queue
from buquet.contrib.django.queues import DEFAULT_SQLITE_FILE, queues_with_unnamed_store
from buquet.store.names import full_url_of

UNNAMED_STORE_VARIABLE = "BUQUET_UNNAMED_STORE_OF_SITE"
"""The environment variable with the URL of the site's store, if the site names no store."""


def pass_to_worker_processes(queue: Queue) -> None:
    """Record in the environment whether the site names the queue's store.

    The worker command sets `BUQUET_URL` for handlers. Without this record, its processes would
    conclude that the user has chosen the store.
    """
    os.environ[UNNAMED_STORE_VARIABLE] = full_url_of(queue.store) if _is_unnamed(queue) else ""


def warning_about(queue: Queue) -> str:
    """Return a warning if `DEBUG` is off and the site names no store, and otherwise ""."""
    if settings.DEBUG or not _is_unnamed(queue):
        return ""
    path = Path(settings.BASE_DIR, DEFAULT_SQLITE_FILE)
    return (
        f"No store is set, so tasks and schedules are in {path}. A deploy that replaces this "
        "directory or its container deletes them. Set BUQUET_URL to a SQLite file on a "
        "persistent disk, an S3 bucket or a PostgreSQL database."
    )


def doctor_checks(queue: Queue) -> Iterator[tuple[str, str, str]]:
    """Yield the warning, if there is one, in the form of `Site.checks`."""
    if warning := warning_about(queue):
        yield "store", warning, ""


def _is_unnamed(queue: Queue) -> bool:
    inherited_url = os.environ.get(UNNAMED_STORE_VARIABLE)
    return queue in queues_with_unnamed_store or full_url_of(queue.store) == inherited_url
