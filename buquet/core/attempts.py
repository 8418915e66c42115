"""The last attempts that workers report, and the rule by which a type counts as failing."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from attrs import field, frozen

from buquet.pickles import public

ATTEMPT_MEMORY = timedelta(minutes=15)
"""For how long an attempt counts as recent."""

FAILURES_BY_SAMPLE_SIZE = {50: 15, 10: 5}
"""How many of a type's last attempts must have failed. The large sample finds a type that fails
for a part of its tasks. The small one finds a type whose handlers pause it after a few failures:
in a longer sample, or a span of time, the successes from before the outage would hide those."""

SUCCESSES_OF_A_RECOVERY = 10
"""After this many successes in a row, earlier failures no longer count."""

KEPT_ATTEMPTS = max(FAILURES_BY_SAMPLE_SIZE)
"""How many attempts of each type a worker reports."""


@public
@frozen
class RecentAttempts:
    """When a worker's latest attempts finished, for the tasks of one name."""

    name: str
    """The `Task.name` of the tasks."""
    failed: tuple[int, ...] = ()
    """When attempts failed, in epoch milliseconds, whether or not a retry followed."""
    completed: tuple[int, ...] = ()
    """When attempts completed, in epoch milliseconds."""
    extra: Mapping[str, Any] = field(factory=dict, repr=False)


class FailingType(NamedTuple):
    """A type or a Django function, and how many of its last attempts have failed."""

    name: str
    failures: int
    attempts: int
    last_failure_at: datetime


def as_milliseconds(moment: datetime) -> int:
    """Return a time in epoch milliseconds."""
    return round(moment.timestamp() * 1000)


def failing_types(reports: Iterable[RecentAttempts], now: datetime) -> Iterator[FailingType]:
    """Yield the types of which many recent attempts have failed, over all workers, by name."""
    earliest = as_milliseconds(now - ATTEMPT_MEMORY)
    # A later time is damage, and may fit no datetime.
    latest = as_milliseconds(now + ATTEMPT_MEMORY)
    attempts_by_name: dict[str, list[tuple[int, bool]]] = defaultdict(list)
    for report in reports:
        attempts_by_name[report.name] += [(at, True) for at in report.failed]
        attempts_by_name[report.name] += [(at, False) for at in report.completed]
    for name, attempts in sorted(attempts_by_name.items()):
        newest_first = sorted(
            (each for each in attempts if earliest < each[0] < latest), reverse=True
        )
        outcomes = [has_failed for _, has_failed in newest_first]
        if not any(outcomes[:SUCCESSES_OF_A_RECOVERY]):
            continue
        last_failure, _ = newest_first[outcomes.index(True)]
        last_failure_at = datetime.fromtimestamp(last_failure / 1000, UTC)
        for size, too_many in FAILURES_BY_SAMPLE_SIZE.items():
            sample = outcomes[:size]
            if sum(sample) >= too_many:
                yield FailingType(name, sum(sample), len(sample), last_failure_at)
                break
