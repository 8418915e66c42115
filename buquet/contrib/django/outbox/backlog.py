"""Relays the rows that commits have left in the outbox, and reports stuck rows to `doctor`."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import Error as DatabaseError
from django.db import connections
from django.db.models import Count, Q
from django.utils import timezone

from buquet.client.queue import Queue
from buquet.contrib.django.connections import usable_connections
from buquet.contrib.django.outbox import rounds, table, threads
from buquet.contrib.django.outbox.relay import Relay, describe_refusal
from buquet.contrib.django.queues import share_store
from buquet.contrib.django.site import DEFAULT, get_queue, usable_backends
from buquet.core import texts
from buquet.errors import ConfigurationError
from buquet.store.location import url_of
from buquet.worker import RunReport, Worker

logger = logging.getLogger(__name__)

POLL_SECONDS = 5.0
OVERDUE = timedelta(minutes=1)
MAX_ROWS_LISTED = 20
"""How many refused rows `doctor` lists per database."""


class Backlog:
    """The outbox rows for one queue, in all databases."""

    def __init__(self, queue: Queue, *, at_a_time: int = rounds.AT_A_TIME) -> None:
        self.stopping = threading.Event()
        self._queue, self._at_a_time = queue, at_a_time
        # A queue in memory would take the rows of other processes, and lose them.
        self._databases = [] if url_of(queue.store) == "memory:" else table.databases()
        self._failing: set[str] = set()

    def relay(self, *, retry_now: bool = False) -> None:
        """Submit the rows. With `retry_now`, refused ones do not wait for their next try."""
        databases, wanted = self._with_rows(), _wanted(retry_now=retry_now)
        # A row may depend on one in a later database.
        while sum(self._relay(each, wanted) for each in databases) and databases[1:]:
            wanted = Q(error="")

    def _with_rows(self) -> list[str]:
        """Return the databases that have rows. Query them in parallel, and skip any that hang."""
        answers: dict[str, Callable[[], bool]] = {}
        for database in self._databases:
            with self._logging_errors(database):
                # A transaction would show its own rows, which may yet be rolled back.
                if not connections[database].in_atomic_block:
                    answers[database] = threads.ask(database, partial(_has_rows, database))
        found = []
        for database, answer in answers.items():
            with self._logging_errors(database):
                found += [database] if answer() else []
        return found

    def _relay(self, database: str, wanted: Q) -> int:
        submitted, relay = 0, Relay(database, lambda submit: threads.start(submit).result)
        with self._logging_errors(database):
            if table.exists(database):
                rows = table.rows(database).filter(wanted)
                rows = rows.exclude(backend__in=self._other_backends())
                for count in rounds.submit(relay, rows, self.stopping, self._at_a_time):
                    submitted += count
            self._failing.discard(database)
        if submitted:
            logger.info("Submitted %s from the outbox.", texts.count(submitted, "task"))
        return submitted

    @contextmanager
    def _logging_errors(self, database: str) -> Iterator[None]:
        """Log a database's error once, and swallow it so that other databases are still served."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 -- of any driver
            if database not in self._failing:
                logger.warning(
                    "Tasks may be left in the outbox of database %r: %s", database, error
                )
            self._failing.add(database)

    def _other_backends(self) -> list[str]:
        others = []
        for alias in {DEFAULT, *usable_backends()}:
            with suppress(ConfigurationError, ImproperlyConfigured):  # its rows get this error
                if not share_store(get_queue(alias), self._queue):
                    others.append(alias)
        return others

    @contextmanager
    def relaying(self) -> Iterator[None]:
        """Relay while the block runs, in a thread for each database, since one may hang."""
        pollers = [
            threading.Thread(target=self._poll, args=[each], name="buquet-outbox", daemon=True)
            for each in self._databases
        ]
        for each in pollers:
            each.start()
        try:
            yield
        finally:
            self.stopping.set()
            for each in pollers:
                each.join(1 / len(pollers))  # a relay is safe to abandon at any point

    def _poll(self, database: str) -> None:
        while not self.stopping.is_set():
            with suppress(DatabaseError), usable_connections():
                self._relay(database, _wanted())
            self.stopping.wait(POLL_SECONDS)


def _wanted(*, retry_now: bool = False) -> Q:
    retried = Q(retry_at__isnull=False) if retry_now else Q(retry_at__lte=timezone.now())
    return Q(error="") | retried


def _has_rows(database: str) -> bool:
    return bool(table.exists(database) and table.rows(database).exists())


class SiteWorker(Worker):
    """A worker that relays the outbox. Startup hooks would do so in isolated children, too."""

    _backlog: Backlog | None = None

    def run(self, *, burst: bool = False) -> RunReport:
        """Run tasks as `Worker.run` does, and relay meanwhile."""
        self._backlog = backlog = Backlog(self.queue)
        if burst:
            backlog.relay()
        with backlog.relaying():
            return super().run(burst=burst)

    def drain(self, **options: Any) -> RunReport:
        """Relay the outbox, then run the due tasks as `Worker.drain` does."""
        if self.queue.immediate is None:
            Backlog(self.queue, at_a_time=1).relay()  # so that tests see the order of the calls
        return super().drain(**options)

    def stop(self, *, at_once: bool = False) -> None:
        """Stop relaying and claiming: see `Worker.stop`."""
        if self._backlog:
            self._backlog.stopping.set()
        super().stop(at_once=at_once)


def examine() -> Iterator[tuple[str, str, str]]:
    """Yield the findings for `doctor`: see `Site.checks`."""
    if table.is_installed() and table.is_per_tenant():
        yield "outbox", table.PER_TENANT, ""
    for database in table.databases():
        faults: list[str]
        try:
            faults = threads.ask(database, partial(list, _faults(database)))()
        except DatabaseError as error:
            faults = [f"Could not read database {database!r}: {error}"]
        for fault in faults or [""]:
            yield "outbox", fault, f"No refused or overdue rows in database {database!r}."


def _faults(database: str) -> Iterator[str]:
    if not table.exists(database):
        yield table.missing(database)
        return
    rows = table.rows(database).defer("call")
    refused = rows.exclude(error="")
    for row in refused[:MAX_ROWS_LISTED]:
        yield describe_refusal(database, row)
    if (count := refused.count()) > MAX_ROWS_LISTED:
        yield f"In all, {count:,} rows of {table.NAME} in database {database!r} have an error."
    overdue = rows.filter(error="", created_at__lt=timezone.now() - OVERDUE)
    for backend, count in overdue.order_by("backend").values_list("backend").annotate(Count("pk")):
        yield (
            f"Database {database!r} has had {texts.count(count, 'row')} waiting for over a minute. "
            f"Start a worker, or run manage.py buquet sweep --backend {backend}."
        )
