"""The options of a submit, as callers give them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import datetime
from enum import StrEnum
from typing import Literal, Protocol, TypedDict
from uuid import UUID

from buquet.core.retry import RetryPolicy
from buquet.core.times import Duration


class HasId(Protocol):
    """Any object with a task id, such as a `Task` or Django's `TaskResult`."""

    @property
    def id(self) -> str:
        """The id of the task."""


class Deadline(TypedDict, total=False):
    """A deadline, given in one of three ways."""

    ttl: Duration | None
    """The deadline, counted from when the task is due."""
    ttl_seconds: Duration | None
    """The same as `ttl`."""
    expires_at: datetime | None
    """The deadline: start before this, or never."""


class InheritedOptions(TypedDict, total=False):
    """The options that a resubmitted task takes from its original, and a run from its schedule."""

    timeout_seconds: Duration | None
    """How long one attempt may run."""
    max_retries: int
    """How many retries after the first attempt; 3 by default."""
    retry_policy: RetryPolicy
    """How long to wait before a retry."""
    priority: int
    """-100 to 100; higher runs first."""
    max_reschedules: int | None
    """How often a handler may reschedule it; None for no limit."""
    headers: Mapping[str, str] | None
    """Strings that travel with the task, for middleware; up to 16,384 characters in all."""


INHERITED_OPTIONS = tuple(InheritedOptions.__annotations__)


class CommonOptions(Deadline, InheritedOptions, total=False):
    """The options that mean the same for a call, as a function's default, and in a bulk action."""

    schedule_at: datetime | None
    """When the task is due: it does not start earlier."""
    delay: Duration | None
    """How long from now the task is due."""
    forget_input: Literal["completed", "ended"] | None
    """When the input leaves the store: once the task has completed, or has ended in any way."""

    depends_on: HasId | UUID | str | Iterable[HasId | UUID | str] | None
    """The tasks that must complete before it starts: a task, an id, or a list of either."""
    on_dependency_failure: Literal["cancel", "run"]
    """What happens if a dependency ends without completing: `cancel` (the default) cancels this
    task, and `run` starts it anyway once all dependencies have ended."""

    unique: str | bool | None
    """A key: while a task with this type and key is unfinished, no second one is stored. True uses
    the input as the key."""
    unique_for: Duration | None
    """How long the key stays reserved after the task has ended."""
    on_conflict: OnConflict | str
    """What to do if the task with this key has a different input: see `OnConflict`."""
    idempotency_key: str | None
    """Like `unique`, but the key stays reserved for a day after the task has ended."""
    idempotency_ttl: Duration | None
    """The same as `unique_for`."""
    idempotency_scope: str | None
    """The namespace in which the unique or idempotency key must be unique. By default, it is the
    task's type."""


class SubmitOptions(CommonOptions, total=False):
    """The options of `submit`. All of them are optional."""

    queue_name: str | None
    """The named queue, by which `buquet worker --queue-name` selects tasks. A function's own is
    `default` unless given, and is not stored. A call may choose one of its `other_queues`."""


class OnConflict(StrEnum):
    """What a unique submit does if the task with its key has a different input."""

    RAISE = "raise"
    """Raise `UniqueConflict`."""
    RETURN = "return"
    """Return the existing task unchanged."""
    REPLACE = "replace"
    """Give a pending task the new input and options, even if the input is the same."""
    DEBOUNCE = "debounce"
    """Replace the existing task if it is pending. If it is running, queue one more task to run
    after it."""
