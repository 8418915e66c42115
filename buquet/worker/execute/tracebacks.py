"""Describes a handler's error, for the store and for the log."""

import os
import re
import sysconfig
import traceback
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import groupby
from pathlib import Path
from types import FrameType, TracebackType
from typing import Any

from attrs import define, evolve

from buquet.errors import BuquetError, HandlerSignal
lazy from buquet.handlers.exception_groups import members_of

PACKAGE_DIR = Path(__file__).parents[2]
"""Frames in this folder are left out of errors, since they would not help a handler's author."""

# Limits on the error and the traceback that are stored with a task.
MAX_ERROR_CHARS = 2000
MAX_TRACEBACK_CHARS = 3000
MAX_CAUSES = 4
MAX_CAUSE_CHARS = 300

MAX_LOGGED_CHARS = 10_000
"""The limit for each message in a logged traceback, and for each error's notes."""

_GROUP_MEMBER_SEPARATOR = "The above exception is part of the group below:"
_CAUSE_SEPARATOR = "The above exception was the direct cause of the following exception:"
_CONTEXT_SEPARATOR = "During handling of the above exception, another exception occurred:"

_STDLIB_PREFIXES = (
    "<frozen ",
    f"{Path(sysconfig.get_path('stdlib')).resolve()}{os.sep}",
    f"{Path(traceback.__file__).parent}{os.sep}",
)
_INSTALLED_PACKAGE = re.compile(r"[/\\](?:site|dist)-packages[/\\]([^/\\]+)")


@define(slots=False, repr=False)
class ChildTraceback(Exception):
    """A child process's traceback, as the `__cause__` of the error's copy in the worker."""

    description: str
    stored: str
    logged: str

    def __str__(self) -> str:
        return f"\n{self.logged.rstrip()}"


def describe(error: BaseException, handler: str | None = None) -> str:
    """Return an error's class, message, file and line, as a task's `last_error` stores them.

    If `handler` names the handler that raised it, buquet's own lines are left out.
    """
    if isinstance(error.__cause__, ChildTraceback):
        return error.__cause__.description
    frames = traceback.extract_tb(error.__traceback__) if handler is None else _user_frames(error)
    place = f"{Path(frames[-1].filename).name}:{frames[-1].lineno}" if frames else handler
    text = summary(error)
    if isinstance(error, BaseExceptionGroup):  # its own message only counts its members
        text += f": {'; '.join(map(summary, members_of(error)))}"
    # A lone surrogate in the text could not be stored.
    described = text[:MAX_ERROR_CHARS].encode("utf-8", "replace").decode()
    return f"{described} ({place})" if place else described


def summary(error: BaseException) -> str:
    """Return the class and the message of an error."""
    kind = type(error).__name__
    text = _cut_middle(_safe_str(error))
    return f"{kind}: {text}" if text else kind


def _safe_str(value: object) -> str:
    try:
        return str(value)
    except BaseException:  # noqa: BLE001 -- whatever its __str__ raises is no reason to lose it
        return "(its message is not available)"


def _cut_middle(text: str, limit: int = MAX_LOGGED_CHARS) -> str:
    if len(text) <= limit:
        return text
    head = f"{text[: limit // 2]} [... shortened from {len(text):,} characters ...] "
    return head + text[len(head) - limit :]


def exc_info(error: BaseException) -> tuple[type[BaseException], BaseException, Any] | None:
    """Return the traceback to log, starting with the user's code.

    Return None for an error that buquet raises on purpose, as for an output that is not JSON.
    """
    if isinstance(error.__cause__, ChildTraceback):
        return (type(error), shortened_for_log(error), None) if error.__cause__.logged else None
    trace = error.__traceback__
    while trace is not None and _is_own_file(trace.tb_frame.f_code.co_filename):
        trace = trace.tb_next
    if trace is None and isinstance(error, BuquetError | HandlerSignal | TimeoutError):
        return None
    return type(error), shortened_for_log(error), trace or error.__traceback__


def shortened_for_log(error: BaseException) -> BaseException:
    """Return `error`, or a shortened copy for the log if its text or that of a cause is huge."""
    chain = [error, *(each for each, _ in _causes(error) if not isinstance(each, ChildTraceback))]
    if not any(map(_is_too_long_for_log, chain)):
        return error
    copies: dict[int, BaseException] = {}

    def copy(of: BaseException) -> BaseException:
        if id(of) not in copies:
            names = type(of).__module__, type(of).__qualname__
            if isinstance(of, BaseExceptionGroup):
                members = list(map(copy, of.exceptions))
                made = look_alike_class(*names, ExceptionGroup)(_cut_middle(of.message), members)
            else:
                made = look_alike_class(*names, Exception)(_cut_middle(_safe_str(of)))
            made.__notes__ = _cut_middle(_exception_notes_text(of)).splitlines()
            copies[id(of)] = made.with_traceback(of.__traceback__)
        return copies[id(of)]

    pairs = [(original, copy(original)) for original in chain]  # all exist before they are linked
    for original, made in pairs:
        made.__cause__ = copies.get(id(original.__cause__), original.__cause__)
        made.__context__ = copies.get(id(original.__context__))
        made.__suppress_context__ = original.__suppress_context__
    return copy(error)


def _is_too_long_for_log(error: BaseException) -> bool:
    return (
        len(_safe_str(error)) > MAX_LOGGED_CHARS
        or len(_exception_notes_text(error)) > MAX_LOGGED_CHARS
    )


def _exception_notes_text(error: BaseException) -> str:
    notes = vars(error).get("__notes__", [])
    return "\n".join(map(_safe_str, notes if isinstance(notes, list) else [notes]))


def look_alike_class(module: str, qualname: str, *bases: type) -> Any:
    """Make a class that tracebacks show under the name of another."""
    return type(
        qualname.rpartition(".")[2], bases, {"__module__": module, "__qualname__": qualname}
    )


def traceback_of(error: BaseException) -> str:
    """Return the traceback to store with a task: the user's frames, and the error's class.

    It has files and lines, but no variables. The errors that led to this one come first, with their
    messages. If it is long, the frames of libraries are dropped first.
    """
    if isinstance(error.__cause__, ChildTraceback):
        return error.__cause__.stored
    frames = _user_frames(error)
    kind = type(error)
    module = "" if kind.__module__ == "builtins" else f"{kind.__module__}."
    causes = list(_causes(error)) if frames else []
    # Keep the nearest causes and the root cause, which is the most informative.
    del causes[MAX_CAUSES - 1 : -1]
    parts = [
        (_user_frames(cause), f"{summary(cause)[:MAX_CAUSE_CHARS]}\n\n{link}\n\n")
        for cause, link in reversed(causes)
    ]
    parts.append((frames, f"{module}{kind.__qualname__}"))
    spare = _library_frames([each for stack, _ in reversed(parts) for each in stack])

    def without(count: int) -> list[str]:
        dropped = set(map(id, spare[:count]))
        return ["".join(_format_frames(stack, dropped)) + end for stack, end in parts]

    def fits(count: int) -> bool:
        return sum(map(len, without(count))) <= MAX_TRACEBACK_CHARS

    fewest_dropped = bisect_left(range(len(spare)), True, key=fits)
    text = _join_within(without(fewest_dropped), MAX_TRACEBACK_CHARS)
    return text.encode("utf-8", "replace").decode()


def traceback_to(frame: FrameType | None) -> TracebackType | None:
    """Return the calls that lead from buquet to a running frame; None if buquet has made none."""
    trace = from_buquet = None
    while frame is not None:
        trace = TracebackType(trace, frame, frame.f_lasti, frame.f_lineno or 0)
        if _is_own_file(frame.f_code.co_filename):
            from_buquet = trace
        frame = frame.f_back
    return from_buquet


def copy_traceback(source: BaseException, target: TimeoutError) -> None:
    """Give a timeout the traceback of another error, which may come from a child process."""
    target.__traceback__ = source.__traceback__
    if isinstance(origin := source.__cause__, ChildTraceback):
        frames, newline, _ = origin.stored.rpartition("\n")  # the last line names the class
        stored = _cut_middle(f"{frames}{newline}{type(target).__name__}", MAX_TRACEBACK_CHARS)
        target.__cause__ = evolve(origin, stored=stored)


def _join_within(texts: Sequence[str], room: int) -> str:
    """Join texts, each cut to its share of `room`. Short ones leave the rest to the others."""
    cut = list(texts)
    shortest_first = sorted(range(len(texts)), key=lambda index: len(texts[index]))
    for done, index in enumerate(shortest_first):
        share = room // (len(texts) - done)
        cut[index] = _cut_middle(texts[index], share)
        room -= len(cut[index])
    return "".join(cut)


def _user_frames(error: BaseException) -> list[traceback.FrameSummary]:
    found = traceback.extract_tb(error.__traceback__)
    return [each for each in found if not _is_own_file(each.filename)]


def _is_own_file(filename: str) -> bool:
    return PACKAGE_DIR in Path(filename).parents


def is_library_file(filename: str) -> bool:
    """Return whether a file belongs to Python or to an installed package."""
    return filename.startswith(_STDLIB_PREFIXES) or bool(_INSTALLED_PACKAGE.search(filename))


def _library_frames(frames: list[traceback.FrameSummary]) -> list[traceback.FrameSummary]:
    """Return the frames of installed packages and Python itself, least useful first.

    The application may be installed too, so the packages that were called first are kept longest.
    """
    packages: dict[str, list[traceback.FrameSummary]] = {}
    of_python = []
    for frame in frames:
        if package := _INSTALLED_PACKAGE.search(frame.filename):
            packages.setdefault(package[1], []).append(frame)
        elif is_library_file(frame.filename):
            of_python.append(frame)
    return [frame for group in (*packages.values(), of_python) for frame in group][::-1]


def _format_frames(frames: list[traceback.FrameSummary], dropped: set[int]) -> Iterator[str]:
    for is_dropped, run in groupby(frames, lambda each: id(each) in dropped):
        if is_dropped:
            yield f"  [library frames omitted: {len(list(run))}]\n"
        else:
            yield from traceback.format_list(list(run))


def exception_group_members(error: BaseException) -> Sequence[BaseException]:
    """Return the members of an exception group; empty for any other error."""
    return error.exceptions if isinstance(error, BaseExceptionGroup) else ()


def _causes(error: BaseException) -> Iterator[tuple[BaseException, str]]:
    """Yield an error's causes, nearest first, each with the traceback line that links it."""
    found = [error]
    seen = {id(error)}
    # The loop appends to `found`, which makes this a breadth-first search.
    for effect in found:
        links: list[tuple[BaseException | None, str]] = [
            (member, _GROUP_MEMBER_SEPARATOR) for member in exception_group_members(effect)
        ]
        links.append((effect.__cause__, _CAUSE_SEPARATOR))
        if not effect.__suppress_context__:
            links.append((effect.__context__, _CONTEXT_SEPARATOR))
        for cause, link in links:
            if cause is not None and id(cause) not in seen:
                seen.add(id(cause))
                found.append(cause)
                yield cause, link
