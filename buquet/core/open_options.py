"""The options that a producer without the function's code leaves to the worker."""

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any

from buquet.core.model import Task

NAMES_BY_BIT = {
    1: ("max_retries",),
    2: ("retry_policy",),
    4: ("ttl", "ttl_seconds", "expires_at"),
    8: ("forget_input",),
    16: ("order_key",),
}
"""The bits of `Task.open_options`, each with the options that decide it."""

DEADLINE_BIT = 4
FORGET_INPUT_BIT = 8
ORDER_KEY_BIT = 16
"""No worker can fill this in, since a task takes its place in the order when it is submitted."""


_BIT_BY_NAME = {name: bit for bit, names in NAMES_BY_BIT.items() for name in names}
ALL_BITS = sum(NAMES_BY_BIT)


def left_open(chosen: Iterable[str]) -> int:
    """Return the bits for what none of these option names decides."""
    bits = ALL_BITS
    for name in chosen:
        if name in _BIT_BY_NAME:
            bits &= ~_BIT_BY_NAME[name]
    return bits


def to_apply(task: Task, declared: Mapping[str, Any]) -> dict[str, Any]:
    """Return those of a function's options that its task has left open."""
    bits = task.open_options & ~ORDER_KEY_BIT
    open_names = (names for bit, names in NAMES_BY_BIT.items() if bits & bit)
    found = {name: declared.get(name) for names in open_names for name in names}
    return {name: value for name, value in found.items() if value is not None}


def ttl_start(task: Task) -> datetime:
    """Return the time from which a task's `ttl` counts: when it first became due."""
    for revision in reversed(task.history):
        if revision.event in ("created", "replaced", "replayed"):
            due = revision.details.get("schedule_at") or revision.details.get("available_at")
            return datetime.fromisoformat(due) if due else revision.at
    return task.created_at
