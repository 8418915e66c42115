"""Submits the outbox rows that were not submitted at their commit, and reports stuck rows.

Several processes may do so at once. Each claims a row by setting its `retry_at`, which is otherwise
unused in a row without an error. A claim only avoids duplicate requests. What keeps a task from
being stored twice is the row's receipt, a random token that is stored with the task. So processes
that ignore claims, as those of version 0.3 do, are harmless.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import Error as DatabaseError
from django.db import connections
from django.db.models import Count, Q
from django.utils import timezone

from buquet.client.queue import Queue
from buquet.clock import SystemClock
from buquet.contrib.django.connections import ensuring_usable_connections
from buquet.contrib.django.outbox import table, threads
from buquet.contrib.django.outbox.relay import Relay, describe_refused_row
from buquet.contrib.django.queues import DEFAULT_ALIAS, have_same_store
from buquet.contrib.django.site import get_queue, usable_backends
from buquet.core import texts
from buquet.errors import ConfigurationError
from buquet.store.names import url_of

logger = logging.getLogger(__name__)

POLL_SECONDS = 5.0
ROW_OVERDUE_AFTER = timedelta(minutes=1)
MAX_ROWS_LISTED = 20
"""How many outbox rows with an error `doctor` lists per database."""

ROWS_SUBMITTED_TOGETHER = 16
ROWS_PER_PAGE = 500
"""How many row ids one query reads. The rows themselves are read singly: inputs may be large."""

CLAIMED_ROW_POLL_SECONDS = 0.125
CLAIMED_ROW_TAKEOVER_SECONDS = 3.0
"""How long to wait for an outbox row that another process has claimed, before taking it over."""

_clock = SystemClock()


class Backlog:
    """The outbox rows for one queue, in all databases.

    Args:
        ends_at: from when it submits no more rows, in monotonic seconds of the store's clock.
    """

    def __init__(
        self,
        queue: Queue,
        *,
        rows_per_round: int = ROWS_SUBMITTED_TOGETHER,
        ends_at: float = math.inf,
    ) -> None:
        self.stopping = threading.Event()
        self._queue = queue
        self._rows_per_round = rows_per_round
        self._ends_at = ends_at
        # A queue in memory would take the rows of other processes, and lose them.
        self._databases = [] if url_of(queue.store) == "memory:" else table.databases()
        self._failing_databases: set[str] = set()

    def relay(self, *, retry_now: bool = False) -> None:
        """Submit the outbox rows that are new or due for a retry.

        With `retry_now`, also retry failed rows whose retry is planned for later.
        """
        databases = self._databases_with_rows()
        wanted = _due_rows_filter(retry_now=retry_now)
        while True:
            submitted = sum(self._relay_database(database, wanted) for database in databases)
            if not submitted or len(databases) == 1:
                return
            # Go round again, since a row may depend on one in a later database.
            wanted = Q(error="")

    def _databases_with_rows(self) -> list[str]:
        """Return the databases that have rows. Query them in parallel, and skip any that hang."""
        answers: dict[str, Callable[[], bool]] = {}
        for database in self._databases:
            with self._logging_errors(database):
                # A transaction would show its own rows, which may yet be rolled back.
                if not connections[database].in_atomic_block:
                    answers[database] = threads.start_query(database, partial(_has_rows, database))
        found = []
        for database, answer in answers.items():
            with self._logging_errors(database):
                if answer():
                    found.append(database)
        return found

    def _relay_database(self, database: str, wanted: Q) -> int:
        submitted = 0
        with self._logging_errors(database):
            if table.exists(database):
                rows = table.rows(database).filter(wanted)
                rows = rows.exclude(backend__in=self._backends_on_other_stores())
                for count in self._submit_in_rounds(database, rows):
                    submitted += count
            self._failing_databases.discard(database)
        if submitted:
            logger.info("Submitted %s from the outbox.", texts.count(submitted, "task"))
        return submitted

    def _submit_in_rounds(self, database: str, rows: Any) -> Iterator[int]:
        """Submit outbox rows, several in each round. Yield how many each round has stored.

        Each row is tried once, unless another process submits it first.
        """
        relay = Relay(database, lambda submit: threads.start(submit).result)
        last = 0
        size = 1  # the first round shows whether the store is up
        while ids := list(rows.filter(pk__gt=last).values_list("pk", flat=True)[:ROWS_PER_PAGE]):
            last = ids[-1]
            page = _RowPage(rows.filter(pk__range=(ids[0], last)))
            while left := page.untried_rows():
                if self.stopping.is_set() or self._queue.store.clock.monotonic() >= self._ends_at:
                    return
                if not (claimed := page.claim(left, size)):
                    page.pause()
                    continue
                stored: list[Any] = []
                try:
                    stored += relay.submit_together(claimed)
                finally:
                    page.release([row for row in claimed if row not in stored])
                size = self._rows_per_round
                yield len(stored)
            if len(ids) < ROWS_PER_PAGE:
                return

    @contextmanager
    def _logging_errors(self, database: str) -> Iterator[None]:
        """Log a database's error once, and swallow it so that other databases are still served."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 -- of any driver
            if database not in self._failing_databases:
                logger.warning(
                    "Tasks may be left in the outbox of database %r: %s", database, error
                )
            self._failing_databases.add(database)

    def _backends_on_other_stores(self) -> list[str]:
        others = []
        for alias in {DEFAULT_ALIAS, *usable_backends()}:
            with suppress(ConfigurationError, ImproperlyConfigured):  # its rows get this error
                if not have_same_store(get_queue(alias), self._queue):
                    others.append(alias)
        return others

    @contextmanager
    def relaying(self) -> Iterator[None]:
        """Keep submitting outbox rows in the background while the block runs.

        Each database gets its own thread, so that one that hangs does not hold up the others.
        """
        pollers = [
            threading.Thread(target=self._poll, args=[database], name="buquet-outbox", daemon=True)
            for database in self._databases
        ]
        for poller in pollers:
            poller.start()
        try:
            yield
        finally:
            self.stopping.set()
            for poller in pollers:
                poller.join(1 / len(pollers))  # a relay is safe to abandon at any point

    def _poll(self, database: str) -> None:
        while not self.stopping.is_set():
            with suppress(DatabaseError), ensuring_usable_connections():
                self._relay_database(database, _due_rows_filter())
            self.stopping.wait(POLL_SECONDS)


class _RowPage:
    """A range of outbox rows, all of which are tried before the next range is read."""

    def __init__(self, rows: Any) -> None:
        self._rows = rows
        self._tried: set[int] = set()
        self._blocked_by: dict[int, set[str]] = {}
        """The keys of the earlier rows that a row depends on."""
        self._waited_seconds = 0.0
        self._claims_seen_at: dict[tuple[int, datetime], float] = {}
        """When each claim was first seen, in `_waited_seconds`. Other hosts' clocks may differ."""

    def untried_rows(self) -> list[tuple[int, str, datetime | None]]:
        """Return the id, batch id and claim time of each row that this process has yet to try."""
        found = self._rows.values_list("pk", "batch_id", "retry_at")
        refused = set(self._rows.exclude(error="").values_list("pk", flat=True))
        return [
            (pk, key, None if pk in refused else claim)
            for pk, key, claim in found
            if pk not in self._tried
        ]

    def claim(self, left: list[tuple[int, str, datetime | None]], limit: int) -> list[Any]:
        """Claim and return up to `limit` of the outbox rows in `left`, to submit in parallel.

        A row is skipped if it shares its unique key with an earlier row, or depends on one.
        """
        claimed: list[Any] = []
        earlier: set[str] = set()
        for pk, key, claim in left:
            is_next = key not in earlier and earlier.isdisjoint(self._blocked_by.get(pk, ()))
            is_claimable = is_next and self._is_claimable(pk, claim)
            row = self._rows.filter(pk=pk).first() if is_claimable else None
            if row:
                self._blocked_by[pk] = earlier & table.dependencies(row)
                if not self._blocked_by[pk] and (row.error or self._write_claim(pk, claim)):
                    self._tried.add(pk)
                    claimed.append(row)
            if len(claimed) == limit:
                break
            earlier.add(key)
        return claimed

    def _is_claimable(self, pk: int, claim: datetime | None) -> bool:
        if claim is None:
            return True
        seen_at = self._claims_seen_at.setdefault((pk, claim), self._waited_seconds)
        return self._waited_seconds - seen_at >= CLAIMED_ROW_TAKEOVER_SECONDS

    def _write_claim(self, pk: int, claim: datetime | None) -> bool:
        unchanged = self._query_row_unless_failed(pk).filter(retry_at=claim)
        return bool(unchanged.update(retry_at=timezone.now()))

    def release(self, rows: list[Any]) -> None:
        """Give up the claims of rows that were not stored."""
        for row in rows:
            self._query_row_unless_failed(row.pk).update(retry_at=None)

    def _query_row_unless_failed(self, pk: int) -> Any:
        return table.rows(self._rows.db).filter(pk=pk, error="")

    def pause(self) -> None:
        """Sleep briefly, while other processes submit the rows that they have claimed."""
        _clock.sleep(CLAIMED_ROW_POLL_SECONDS)
        self._waited_seconds += CLAIMED_ROW_POLL_SECONDS


def _due_rows_filter(*, retry_now: bool = False) -> Q:
    retried = Q(retry_at__isnull=False) if retry_now else Q(retry_at__lte=timezone.now())
    return Q(error="") | retried


def _has_rows(database: str) -> bool:
    return bool(table.exists(database) and table.rows(database).exists())


def doctor_checks() -> Iterator[tuple[str, str, str]]:
    """Yield the outbox's checks for `doctor`, each as (name, problem or "", text if it is ok)."""
    if table.is_installed() and table.is_per_tenant():
        yield "outbox", table.PER_TENANT_WARNING, ""
    for database in table.databases():
        try:
            faults: list[str] = threads.start_query(
                database, partial(list, _describe_outbox_problems(database))
            )()
        except DatabaseError as error:
            faults = [f"Could not read database {database!r}: {error}"]
        for fault in faults or [""]:
            yield "outbox", fault, f"No refused or overdue rows in database {database!r}."


def _describe_outbox_problems(database: str) -> Iterator[str]:
    if not table.exists(database):
        yield table.missing_table_warning(database)
        return
    rows = table.rows(database).defer("call")
    refused = rows.exclude(error="")
    yield from (describe_refused_row(database, row) for row in refused[:MAX_ROWS_LISTED])
    if (count := refused.count()) > MAX_ROWS_LISTED:
        yield (
            f"In all, {count:,} rows of {table.TABLE_NAME} in database {database!r} have an error."
        )
    overdue = rows.filter(error="", created_at__lt=timezone.now() - ROW_OVERDUE_AFTER)
    for backend, count in overdue.order_by("backend").values_list("backend").annotate(Count("pk")):
        yield (
            f"Database {database!r} has had {texts.count(count, 'row')} waiting for over a minute. "
            f"Start a worker, or run manage.py buquet sweep --backend {backend}."
        )
