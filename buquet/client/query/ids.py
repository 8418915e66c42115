"""Finds a task by its id, its first digits, or the short form that the dashboard shows."""

from __future__ import annotations

import re
from fnmatch import fnmatchcase
from itertools import pairwise

from buquet.client.query.inspector import Inspector
from buquet.errors import InvalidOptions, TaskNotFound, shortened

SHORTEST = 4
"""The fewest digits of an id that are accepted."""

_SHORT_ID = re.compile(r"([0-9a-f]{1,32})(?:(?:…|\.{2,3})([0-9a-f]{4}))?")
_ID_DIGITS = 32
_BATCH_DIGITS = 28
_GROUPS = (8, 12, 16, 20)


class AmbiguousId(InvalidOptions):
    """Raised when several ids start with the given digits."""


class NotAnId(TaskNotFound):
    """Raised for a word that can't be the id of a task."""

    def __str__(self) -> str:
        return shortened(
            f"{self.task_id!r} is not a task id. `buquet list` shows the ids. "
            "To filter tasks, use options such as --type and --status."
        )


def whole_id(inspector: Inspector, typed: str) -> str:
    """Return the id of the only task that matches `8f3a`, or `8f3a…0012`.

    Raises:
        TaskNotFound: if there is none.
        AmbiguousId: if there are several.
        InvalidOptions: if it is too short.
    """
    match = _SHORT_ID.fullmatch(typed.strip().lower().replace("-", ""))
    if match is None:
        raise NotAnId(typed)
    digits, number = match.groups("")
    if len(digits) < SHORTEST:
        raise InvalidOptions(f"{typed!r} is too short for an id: type at least {SHORTEST} digits.")
    start = _with_dashes(digits)
    if len(digits) == _ID_DIGITS and not number:
        return start
    batch_ids = inspector.batch_ids(_with_dashes(digits[:_BATCH_DIGITS]))
    if len(batch_ids) > 1:
        raise AmbiguousId(f"Several tasks have ids that start with {typed!r}. Type more digits.")
    if not batch_ids:
        raise TaskNotFound(typed)
    return _only_task(inspector, batch_ids.pop(), f"{start}*{number}", typed)


def or_first(typed: str) -> str:
    """Expand an id's first group to its batch's first task. Too lax for commands that write."""
    return f"{typed}…0000" if re.fullmatch("[0-9a-fA-F]{8}", typed) else typed


def _only_task(inspector: Inspector, batch_id: str, pattern: str, typed: str) -> str:
    batch = inspector.batch(batch_id)
    tasks = batch.tasks if batch else ()
    task_ids = [task.id for task in tasks if fnmatchcase(task.id, pattern)]
    if len(task_ids) > 1:
        raise AmbiguousId(
            f"{typed!r} matches {len(task_ids)} tasks that were submitted together: {task_ids[0]} "
            f"to {task_ids[-1]}. Type the whole id: the last 4 digits tell them apart."
        )
    if not task_ids:
        raise TaskNotFound(typed)
    return task_ids[0]


def _with_dashes(digits: str) -> str:
    cuts = (0, *(cut for cut in _GROUPS if cut < len(digits)), len(digits))
    return "-".join(digits[begin:end] for begin, end in pairwise(cuts))
