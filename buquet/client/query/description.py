"""What people are told about a task, in a form that both a terminal and a page can draw."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

from attrs import field, frozen

from buquet.client.query.stats import LateCount
from buquet.core.model import Task
from buquet.core.records import Progress

UNREAD = sentinel("UNREAD")
"""Stands for a large payload that hasn't been read."""


@frozen
class Badge:
    """A status. `label` is a more exact word for it, such as `waiting`."""

    status: str
    label: str = ""
    remark: str = ""


@frozen
class Link:
    """A text that leads to the tasks that match some of the dashboard's filters."""

    text: str
    filters: Mapping[str, str]


@frozen
class Related:
    """Another task, which a terminal shows as a bare id for scripts to use."""

    id: str
    task: Task | None = None


@frozen(kw_only=True)
class Line:
    """A task, or a call that has no task yet, on one line."""

    id: str
    task: Task | None = None
    status: str | None = None
    text: str = ""
    """What to show in place of the task's name."""
    after: Line | None = None
    """The earlier step that leads to the call."""
    error: str | None = None
    dependencies: Listing | None = None

    @classmethod
    def of(cls, task: Task, text: str = "") -> Line:
        """Return the line of a stored task."""
        return cls(id=task.id, task=task, status=task.status, text=text)


@frozen(kw_only=True)
class Listing:
    """The first few of `total` lines."""

    lines: Sequence[Line]
    total: int
    completed: int | None = None
    is_exact: bool = True
    """Whether every status is known. If not, `completed` is a lower bound."""
    remark: str = ""
    """A text such as `, 1 failed`."""
    has_more: bool = False
    """Whether there are more than `total`."""

    @property
    def progress(self) -> str:
        """A text such as `3 of 5 completed`; empty for lines that aren't awaited."""
        if self.completed is None:
            return ""
        if not self.lines:
            return f"{self.total:,}, not shown"
        start = "" if self.is_exact else "at least "
        return f"{start}{self.completed:,} of {self.total:,} completed{self.remark}"


@frozen
class Payload:
    """An input or output as a JSON value. With `is_text`, it is already formatted."""

    value: Any
    is_text: bool = False


@frozen
class Failure:
    """An error's message and traceback."""

    text: str
    traceback: str | None = None


type Value = str | float | datetime | Progress | Badge | Link | Related | Line
type Section = str | Payload | Failure | Listing


@frozen(kw_only=True)
class Description:
    """The facts about a task, by the names that `buquet status` prints. Empty ones aren't shown."""

    title: str
    fields: Mapping[str, Value | Mapping[str, str] | None]
    """The facts that fit on one line."""
    sections: Mapping[str, Section | None] = field(factory=dict)
    notices: Sequence[str] = ()
    """Sentences that say why the task is stuck, or what to do about it."""
    pauses: Sequence[str] = ()
    """The names of the pauses that keep the task from starting."""
    pause_ends: Mapping[str, datetime] = field(factory=dict)
    late: LateCount = LateCount()
    open_id: str = ""
    """For something unfinished that has no task, the id that cancels it."""
