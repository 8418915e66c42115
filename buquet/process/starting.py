"""Postpones garbage collection while buquet's own processes import their modules.

Modules last as long as the process, and searching them for cycles would take a quarter of a short
command's time.
"""

from __future__ import annotations

import gc

STARTUP_GC_THRESHOLD = 500_000
"""The garbage collector's threshold during startup: more objects than startup creates. Unlike
disabling the collector, this still lets it run, rarely, in a process that never calls
`resume_gc`."""

_saved_gc_thresholds: list[tuple[int, int, int]] = []


def postpone_gc() -> None:
    """Postpone garbage collection until `resume_gc`. Call this first in an entry point."""
    _saved_gc_thresholds.append(gc.get_threshold())
    gc.set_threshold(STARTUP_GC_THRESHOLD)


def resume_gc() -> None:
    """Resume garbage collection, and exempt all existing objects from it (`gc.freeze`).

    Call this before the user's application is imported. Otherwise its objects would be exempt too,
    and its open files would not be closed at exit. It does nothing unless `postpone_gc` was called.
    """
    if _saved_gc_thresholds:
        gc.freeze()
        gc.set_threshold(*_saved_gc_thresholds.pop())
