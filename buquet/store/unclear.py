"""The errors of a write that a busy store may have stored.

A 503 does not promise that nothing was written. But programs catch `StoreUnavailable` around a
submit to handle a busy store, so the error of such a submit is both.
"""

from __future__ import annotations

from collections.abc import Iterable

from buquet.errors import StoreUnavailable, StoreUnclear, SubmitUnclear


class BusyStoreUnclear(StoreUnclear):
    """A write is unclear only because the store responded that it is too busy."""


class BusySubmitUnclear(SubmitUnclear, StoreUnavailable):
    """A submit is unclear only because the store responded that it is too busy."""


def unclear_submit(task_ids: Iterable[str], error: StoreUnclear) -> SubmitUnclear:
    """Make the error of a submit whose write is unclear."""
    if not isinstance(error, BusyStoreUnclear):
        return SubmitUnclear(task_ids, str(error))
    busy = BusySubmitUnclear(task_ids, str(error))
    busy.code = error.code
    return busy
