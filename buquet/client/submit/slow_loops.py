"""Warns of a loop of single submits to a bucket, each of which waits for its own request."""

import logging
from contextvars import ContextVar
from itertools import count
from typing import NamedTuple

from buquet.store import Store
from buquet.store.location import has_round_trips

logger = logging.getLogger(__name__)

WARN_AFTER_SECONDS = 10.0

MIN_SUBMITS = 15
"""Fewer submits in that time are the sign of a failing store, and not of a loop."""

MIN_SHARE_OF_TIME = 0.75
"""A loop ends once less than this share of its time has gone into submits."""


class _Loop(NamedTuple):
    started_at: float
    submit_seconds: float = 0.0
    submits: int = 0


# Each attempt has a context of its own, so the submits of many tasks don't add up to a loop.
_current_loop: ContextVar[_Loop | None] = ContextVar("buquet_submit_loop", default=None)
_findings = count()


def end_loop(*_: object, **__: object) -> None:
    """Note that a web request begins, or the submits of many requests would add up to a loop."""
    _current_loop.set(None)


def note_submit(store: Store, name: str, started_at: float) -> None:
    """Count a single submit. Warn once in a process, if its thread has long done little else."""
    if not has_round_trips(store):
        return
    now = store.clock.monotonic()
    seconds = now - started_at
    loop = _current_loop.get()
    if not loop or loop.submit_seconds + seconds < MIN_SHARE_OF_TIME * (now - loop.started_at):
        loop = _Loop(started_at)
    loop = _Loop(loop.started_at, loop.submit_seconds + seconds, loop.submits + 1)
    _current_loop.set(loop)
    is_slow = now - loop.started_at >= WARN_AFTER_SECONDS and loop.submits >= MIN_SUBMITS
    if is_slow and next(_findings) == 0:
        logger.warning(
            "A loop has taken %.0f s to submit %d tasks one by one, such as %s, since each submit "
            "waits for the store. Pass them to submit_many, which stores 100 with one request. "
            "Or call submit_on_commit in one transaction, with no other callbacks in between.",
            now - loop.started_at,
            loop.submits,
            name,
        )
