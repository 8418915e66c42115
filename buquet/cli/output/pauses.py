"""Says what is paused, and until when."""

from collections.abc import Collection, Mapping
from datetime import datetime

from buquet.cli.output import show
from buquet.client import hints
from buquet.core import texts
from buquet.core.records import ALL_TASK_TYPES, QUEUE_PAUSE_PREFIX


def describe_pauses(paused: Collection[str], ends: Mapping[str, datetime], now: datetime) -> str:
    """Name the pauses that matter, each with its end if it has one."""
    return texts.pauses(_relevant(paused, ends), ends, now)


def pause_notice(
    paused: Collection[str], ends: Mapping[str, datetime], now: datetime, command: str
) -> str:
    """Return sentences that name the pauses, and say that `command` ends them."""
    has_ends = any(name in ends for name in _relevant(paused, ends))
    until = "until their pause ends, or" if has_ends else "until"
    what = describe_pauses(paused, ends, now)
    return f"Paused: {what}. Workers skip these tasks {until} you run {command}."


def print_pause_notice(
    paused: Collection[str], ends: Mapping[str, datetime], now: datetime
) -> None:
    """Print on stderr which task types or queues are paused, since that explains why tasks wait."""
    if not paused:
        return
    command = f"{hints.program()} resume"
    if len(paused) == 1 and ALL_TASK_TYPES not in paused:
        [name] = paused
        command += " " + texts.clean(name).replace(QUEUE_PAUSE_PREFIX, "--queue-name ")
    show.note(pause_notice(paused, ends, now, f"`{command}`"))


def _relevant(paused: Collection[str], ends: Mapping[str, datetime]) -> Collection[str]:
    """Leave out the other pauses while everything is paused for good: they end together."""
    is_all_for_good = ALL_TASK_TYPES in paused and ALL_TASK_TYPES not in ends
    return [ALL_TASK_TYPES] if is_all_for_good else paused
