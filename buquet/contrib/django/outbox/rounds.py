"""Submits a backlog in rounds of several rows, and shares it with other relays.

A relay claims a row by setting its `retry_at`, which means nothing else in a row without an error.
A claim only saves requests. Receipts keep a row from being stored twice, so relays that ignore
claims, as those of version 0.3 do, are harmless.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from datetime import datetime
from typing import Any

from django.utils import timezone

from buquet.clock import SystemClock
from buquet.contrib.django.outbox import table
from buquet.contrib.django.outbox.relay import PAGE, Relay

AT_A_TIME = 16

CLAIM_SECONDS = 3.0
"""How long an idle relay waits for another relay's claim, before it takes the row over."""

PAUSE_SECONDS = 0.125

_clock = SystemClock()


def submit(relay: Relay, rows: Any, stopping: threading.Event, at_a_time: int) -> Iterator[int]:
    """Try each row of a query once, unless another relay does. Yield how many each round stored."""
    last, size = 0, 1  # the first round shows whether the store is up
    while ids := list(rows.filter(pk__gt=last).values_list("pk", flat=True)[:PAGE]):
        page, last = _Page(rows.filter(pk__range=(ids[0], ids[-1]))), ids[-1]
        while left := page.untried():
            if stopping.is_set():
                return
            if not (claimed := page.claim(left, size)):
                page.pause()
                continue
            stored: list[Any] = []
            try:
                stored += relay.submit_together(claimed)
            finally:
                page.release([row for row in claimed if row not in stored])
            size = at_a_time
            yield len(stored)
        if len(ids) < PAGE:
            return


class _Page:
    """A range of rows, which a relay finishes before it reads the next."""

    def __init__(self, rows: Any) -> None:
        self._rows = rows
        self._tried: set[int] = set()
        self._blocked_by: dict[int, set[str]] = {}
        """The keys of the earlier rows that a row depends on."""
        self._waited = 0.0
        self._claims: dict[tuple[int, datetime], float] = {}
        """The value of `_waited` when each claim was first seen. Other hosts' clocks may differ."""

    def untried(self) -> list[tuple[int, str, datetime | None]]:
        """Return the id, key and claim of the rows that are left."""
        found = self._rows.values_list("pk", "batch_id", "retry_at")
        refused = set(self._rows.exclude(error="").values_list("pk", flat=True))
        return [
            (pk, key, None if pk in refused else claim)
            for pk, key, claim in found
            if pk not in self._tried
        ]

    def claim(self, left: list[tuple[int, str, datetime | None]], most: int) -> list[Any]:
        """Claim rows that need not wait for an earlier one, by their key or their dependencies."""
        claimed: list[Any] = []
        earlier: set[str] = set()
        for pk, key, claim in left:
            is_next = key not in earlier and earlier.isdisjoint(self._blocked_by.get(pk, ()))
            if is_next and self._is_free(pk, claim) and (row := self._rows.filter(pk=pk).first()):
                self._blocked_by[pk] = earlier & table.dependencies(row)
                if not self._blocked_by[pk] and (row.error or self._take(pk, claim)):
                    self._tried.add(pk)
                    claimed.append(row)
            if len(claimed) == most:
                break
            earlier.add(key)
        return claimed

    def _is_free(self, pk: int, claim: datetime | None) -> bool:
        if claim is None:
            return True
        return self._waited - self._claims.setdefault((pk, claim), self._waited) >= CLAIM_SECONDS

    def _take(self, pk: int, claim: datetime | None) -> bool:
        return bool(self._unrefused(pk).filter(retry_at=claim).update(retry_at=timezone.now()))

    def release(self, rows: list[Any]) -> None:
        """Give up the claims of rows that were not stored."""
        for row in rows:
            self._unrefused(row.pk).update(retry_at=None)

    def _unrefused(self, pk: int) -> Any:
        return table.rows(self._rows.db).filter(pk=pk, error="")

    def pause(self) -> None:
        """Wait a moment for other relays."""
        _clock.sleep(PAUSE_SECONDS)
        self._waited += PAUSE_SECONDS
