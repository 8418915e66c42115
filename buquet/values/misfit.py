"""Why a JSON value can't become the annotated type."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from buquet.errors import HandlerOutdated, InvalidPayload


class Misfit(InvalidPayload):
    """Raised for a value that does not fit its annotation. Its path grows on the way up."""

    def under(self, place: str) -> Misfit:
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
    """Choose the error to report. Code that knows a new field may accept the others too."""
    return max(errors, key=lambda each: isinstance(each, Unknown))


def name_of(kind: Any) -> str:
    """Return the name of a type, for messages."""
    return kind.__name__ if isinstance(kind, type) else str(kind)
