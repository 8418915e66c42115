"""Tells the user of values that are accepted, but don't arrive whole."""

from __future__ import annotations

import inspect
import logging
import re
import warnings
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from attrs import frozen

from buquet.errors import LossyValueWarning

logger = logging.getLogger("buquet.worker")

_LIBRARY = re.compile(r"(buquet|django|django_tasks|contextlib)\b")


@contextmanager
def warning(name: str) -> Iterator[list[str]]:
    """Collect the losses of a function's arguments, and warn of them unless these are refused."""
    losses: list[str] = []
    yield losses
    warn(name, losses)


def warn(name: str, losses: Iterable[str], *, may_raise: bool = True) -> None:
    """Warn once for each field of a function, at the line of the application that led here."""
    for loss in dict.fromkeys(re.sub(r"\[\d+\]", "[*]", each) for each in losses):
        frame, level = inspect.currentframe(), 1
        while frame and _LIBRARY.match(frame.f_globals.get("__name__", "")):
            frame, level = frame.f_back, level + 1
        try:
            warnings.warn(
                f"{name}: {loss}.", LossyValueWarning, stacklevel=level if may_raise else 1
            )
        except LossyValueWarning as warning:
            if may_raise:
                raise
            logger.warning("LossyValueWarning: %s", warning)


@frozen
class Output:
    """A handler's result as it will be stored. A child process sends this to its worker."""

    value: Any
    note: str = ""
    """Which of its fields were left to their defaults."""
    losses: tuple[str, ...] = ()
