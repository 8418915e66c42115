"""Judges an exception group, as `asyncio.TaskGroup` raises one, by its members."""

from typing import Any

from buquet.errors import (
    CancelledError,
    HandlerOutdated,
    RescheduleError,
    WorkerStopping,
    retry_delay,
)

_SIGNALS = (CancelledError, WorkerStopping, HandlerOutdated, RescheduleError)
"""The exceptions that end an attempt without failing it. In a group, the first one here wins."""


def members_of(error: BaseException) -> list[BaseException]:
    """Return the exceptions in a group and in the groups within it; else the error itself."""
    if not isinstance(error, BaseExceptionGroup):
        return [error]
    return [member for inner in error.exceptions for member in members_of(inner)]


def failures_in(error: BaseException) -> list[BaseException]:
    """Return the members of an error that fail an attempt."""
    return [each for each in members_of(error) if not isinstance(each, _SIGNALS)]


def matches(member: BaseException, raised: BaseException, kinds: Any) -> bool:
    """Return whether `retry_on` or `give_up_on` names a member, or the class of its group."""
    listed = kinds if isinstance(kinds, tuple) else (kinds,)
    # Any group is an `Exception` or a `BaseException`, which says nothing about its members.
    groups = tuple(each for each in listed if issubclass(each, BaseExceptionGroup))
    return isinstance(member, kinds) or isinstance(raised, groups)


def as_signal(error: BaseException) -> BaseException:
    """Return the member that decides for a group without failures; else the error itself."""
    if failures_in(error):
        return error
    members = sorted(members_of(error), key=_postponement, reverse=True)
    return next(each for kind in _SIGNALS for each in members if isinstance(each, kind))


def longest_retry_delay(error: BaseException) -> float | None:
    """Return the longest `delay` of an error's members, in seconds; None if none has one."""
    delays = map(retry_delay, members_of(error))
    return max((each for each in delays if each is not None), default=None)


def _postponement(error: BaseException) -> float:
    seconds = getattr(error, "delay_seconds", 0)
    return seconds if isinstance(seconds, int | float) else 0  # the worker reports any other value
