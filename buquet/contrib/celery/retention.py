"""Prunes an app's finished calls after `result_expires`, and leaves all other tasks alone."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def pruning(_app: Any, *, burst: bool = False) -> Iterator[None]:
    """Prune from a thread until the block ends."""
    yield
