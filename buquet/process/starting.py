"""Postpones garbage collection while buquet's own processes import their modules.

Modules last as long as the process, and searching them for cycles would take a quarter of a short
command's time.
"""

from __future__ import annotations

import gc

STARTUP_GC_THRESHOLD = 500_000
"""Exceeds the objects that startup creates. Without `end`, a process still collects, if rarely."""

_saved_gc_thresholds: list[tuple[int, int, int]] = []


def begin() -> None:
    """Postpone collections. Call this first in an entry point."""
    _saved_gc_thresholds.append(gc.get_threshold())
    gc.set_threshold(STARTUP_GC_THRESHOLD)


def end() -> None:
    """Resume garbage collection, but only of new objects. Without `begin`, do nothing.

    Call this before the application is imported, or its files would not be closed at exit.
    """
    if _saved_gc_thresholds:
        gc.freeze()
        gc.set_threshold(*_saved_gc_thresholds.pop())
