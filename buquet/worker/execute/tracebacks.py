"""Describes a handler's error, for the store and for the log."""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from attrs import define

from buquet.errors import (
    BuquetError,
    HandlerSignal,
)

PACKAGE = Path(__file__).parents[2]
"""Where buquet's code is. Errors do not name its lines, which would not help a handler's author."""

ERROR_LIMIT = 2000
"""How much of an error's text is kept with the task, in characters."""

TRACEBACK_LIMIT = 3000
"""How much of a traceback is kept with the task, in characters."""

KEPT_CAUSES = 4
CAUSE_LIMIT = 300
"""How many causes a stored traceback has, and how many characters of each one's message."""


@define(slots=False, repr=False)
class ChildTraceback(Exception):
    """The cause of an error that was copied from a child process: what its traceback said there."""

    description: str
    stored: str
    logged: str

    def __str__(self) -> str:
        return f"\n{self.logged.rstrip()}"


def describe(error: BaseException, handler: str | None = None) -> str:
    """Describe an error and where it was raised, in a form fit to be stored.

    Args:
        error: the error.
        handler: the name of the handler that raised it. If given, buquet's own lines are left out.
    """
    if isinstance(error.__cause__, ChildTraceback):
        return error.__cause__.description
    frames = [
        each
        for each in traceback.extract_tb(error.__traceback__)
        if handler is None or PACKAGE not in Path(each.filename).parents
    ]
    place = f"{Path(frames[-1].filename).name}:{frames[-1].lineno}" if frames else handler
    # A lone surrogate in the text could not be written down.
    described = summary(error).encode("utf-8", "replace").decode()[:ERROR_LIMIT]
    return f"{described} ({place})" if place else described


def summary(error: BaseException) -> str:
    """Return the class and the message of an error."""
    kind = type(error).__name__
    try:
        text = str(error)
    except BaseException:  # noqa: BLE001 -- whatever its __str__ raises is no reason to lose it
        text = "(its message is not available)"
    return f"{kind}: {text}" if text else kind


def exc_info(error: BaseException) -> tuple[type[BaseException], BaseException, Any] | None:
    """Return the traceback to log, starting with the user's code.

    An error that buquet raises on purpose, such as for an output that is not JSON, needs none.
    """
    if isinstance(error.__cause__, ChildTraceback):
        return (type(error), error, None) if error.__cause__.logged else None
    trace = error.__traceback__
    while trace is not None and PACKAGE in Path(trace.tb_frame.f_code.co_filename).parents:
        trace = trace.tb_next
    if trace is None and isinstance(error, BuquetError | HandlerSignal | TimeoutError):
        return None
    return type(error), error, trace or error.__traceback__


def traceback_of(error: BaseException) -> str:
    """Return the user's part of a traceback, with the class of the error, fit to be stored.

    It has files and lines, but no variables. The errors that led to this one come first, with their
    messages. If it is long, the end of each part is kept.
    """
    if isinstance(error.__cause__, ChildTraceback):
        return error.__cause__.stored
    frames, kind = _frames(error), type(error)
    module = "" if kind.__module__ == "builtins" else f"{kind.__module__}."
    causes = list(_causes(error)) if frames else []
    del causes[KEPT_CAUSES - 1 : -1]  # the root cause says most
    parts = [
        f"{_frames(cause)}{summary(cause)[:CAUSE_LIMIT]}\n\n{link}\n\n"
        for cause, link in reversed(causes)
    ] + [f"{frames}{module}{kind.__qualname__}"]
    if sum(map(len, parts)) > TRACEBACK_LIMIT:
        parts = [part[-(TRACEBACK_LIMIT // len(parts)) :] for part in parts]
    return "".join(parts).encode("utf-8", "replace").decode()


def _frames(error: BaseException) -> str:
    found = traceback.extract_tb(error.__traceback__)
    own = [each for each in found if PACKAGE not in Path(each.filename).parents]
    return "".join(traceback.StackSummary.from_list(own).format())


def _causes(error: BaseException) -> Iterator[tuple[BaseException, str]]:
    """Yield the errors that led to one, nearest first, each with a line that says how."""
    found, seen = [error], {id(error)}
    for each in found:
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        context = None if each.__suppress_context__ else each.__context__
        for cause, link in (
            *((member, "The above exception is part of the group below:") for member in members),
            (
                each.__cause__,
                "The above exception was the direct cause of the following exception:",
            ),
            (context, "During handling of the above exception, another exception occurred:"),
        ):
            if cause is not None and id(cause) not in seen:
                seen.add(id(cause))
                found.append(cause)
                yield cause, link
