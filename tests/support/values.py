"""Example values that several test files use."""

from datetime import UTC, datetime
from typing import Any

from buquet import RetryPolicy

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)

AWKWARD_HEADER_VALUES = [
    "7",
    "77",
    "7 ",
    "%",
    "_",
    "a=b",
    "A=B",
    "Zoë",
    "Zoe\u0308",
    "' OR 1 --",
    '<b>"\\</b>',
    "[red]",
]


HOSTILE_TEXT = (
    '</pre><script>alert(1)</script><img src=x onerror=\'a()\'>" onfocus="b()" \u202e\x1b[2J'
)


OPTION_EXAMPLES = {
    "timeout_seconds": 7,
    "max_retries": 7,
    "retry_policy": RetryPolicy(initial_seconds=7),
    "priority": 7,
    "max_reschedules": 7,
    "headers": {"user": "7"},
    "forget_input": "completed",
}
"""A value other than the default, for each option that a task keeps as it is given."""


def nested(levels: int) -> Any:
    value: Any = 0
    for _ in range(levels):
        value = [value]
    return value
