"""Errors for values that do not fit their annotations, and warnings for values that lose parts."""

from __future__ import annotations

import inspect
import logging
import re
import warnings
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from attrs import frozen

from buquet.errors import HandlerOutdated, InvalidPayload, LossyValueWarning

logger = logging.getLogger("buquet.worker")

_LIBRARY = re.compile(r"(buquet|django|django_tasks|contextlib)\b")


class Misfit(InvalidPayload):
    """Raised for a value that does not fit its annotation. Its path grows on the way up."""

    def with_path_prefix(self, place: str) -> Misfit:
        """Return the same error, as seen from the value that contains this one."""
        return type(self)(place + self.path, self.reason)


class Unknown(Misfit):
    """Raised for a field or an enum member that a newer version of the class may have."""


class NewerResult(InvalidPayload, HandlerOutdated):
    """Raised for a result with an unknown part. A task that reads it waits for newer code."""


def invalid(kind: Any) -> Misfit:
    """Return the error for a value that is not of a type. It is logged, so it omits the value."""
    return Misfit("", f"is not a valid {name_of(kind)}")


def unknown_field(name: str, kind: Any) -> Unknown:
    """Return the error for a field that a class does not have."""
    return Unknown(f".{name}", f"is not a field of {name_of(kind)}")


def foremost(errors: Iterable[Misfit]) -> Misfit:
    """Choose the error to report. Code that knows a new field may accept the other values too."""
    return max(errors, key=lambda each: isinstance(each, Unknown))


def name_of(kind: Any) -> str:
    """Return the name of a type, for messages."""
    return kind.__name__ if isinstance(kind, type) else str(kind)


@contextmanager
def warning(name: str) -> Iterator[list[str]]:
    """Yield a list for messages about lossy arguments of the function `name`.

    Unless the block raises, the messages are then issued as `LossyValueWarning`s.
    """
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
    """Which fields of the result were left to their defaults."""
    losses: tuple[str, ...] = ()
