"""Keeps pickles loading, as from a site's cache, although classes move and gain fields."""

from __future__ import annotations

from typing import TypeVar

C = TypeVar("C", bound=type)

FORMER_MODULES = (
    "buquet.client.change.cancel",
    "buquet.client.handler",
    "buquet.client.limit",
    "buquet.client.methods.change",
    "buquet.client.query.limit_use",
    "buquet.client.query.tally",
    "buquet.client.schedules.periodic",
    "buquet.client.schedules.schedules",
    "buquet.client.submit.options",
    "buquet.client.typed.schemas",
    "buquet.worker.events",
)
"""Modules that are gone, but that pickles of 0.3 or 0.4 name. `buquet` stands in for them."""


def public(kind: C) -> C:
    """Let an attrs class with slots load older pickles: fields that they lack get defaults."""
    kind.__setstate__ = lambda self, state: kind.__init__(self, **state)  # type: ignore[attr-defined, misc]
    return kind
