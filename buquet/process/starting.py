"""Keeps the garbage collector away from the modules that buquet's own processes import.

Modules last as long as the process, and searching them for cycles would take a quarter of a short
command's time.
"""

from __future__ import annotations

import gc

THRESHOLD = 500_000
"""More objects than a start creates. A process that never calls `end` still collects, if rarely."""

_usual_thresholds: list[tuple[int, int, int]] = []


def begin() -> None:
    """Postpone collections. Call this first in an entry point."""
    _usual_thresholds.append(gc.get_threshold())
    gc.set_threshold(THRESHOLD)


def end() -> None:
    """Collect as usual, but only among new objects. Without `begin`, do nothing.

    Call this before the application is imported, or its files would not be closed at exit.
    """
    if _usual_thresholds:
        gc.freeze()
        gc.set_threshold(*_usual_thresholds.pop())
