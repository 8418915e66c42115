"""The `scale` group: queries of a long history, and catching up on an overdue backlog."""

from collections.abc import Iterator

from scripts.bench import history, overdue
from scripts.bench.figures import Figure
from scripts.bench.settings import Settings


def measure(settings: Settings) -> Iterator[Figure]:
    """Run both parts of the group."""
    yield from history.measure(settings)
    yield from overdue.measure(settings)
