"""A chart of how many tasks have ended, minute by minute, drawn as SVG."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from buquet.core import texts
from buquet.core.keys import start_of
from buquet.core.records import Ended
from buquet.dashboard.markup import Markup, tag

ENDS = ("completed", "failed", "expired")

COVERAGE_NOTE = (
    "Covers only the heartbeats of live workers and of those that this dashboard has seen. "
    "Tasks that other stopped workers, sweeps or commands ended are missing."
)

HEIGHT = 100
WIDTH = 10
"""The chart's height and a minute's width, in SVG units."""

MIN_BAR_HEIGHT = 3
"""Keeps a single failure among thousands of tasks visible."""


def chart(minutes: Sequence[Ended]) -> Markup:
    """Return a stacked bar for each minute, with totals; or a message if no task has ended."""
    most = max(sum(_numbers(each)) for each in minutes)
    if not most:
        text = f"Workers report no tasks that ended in the last {len(minutes)} minutes."
        return tag.p(f"{text} {COVERAGE_NOTE}", class_="empty")
    bars = [
        tag.g(tag.title(_tooltip(each)), _bars(each, index * WIDTH, most))
        for index, each in enumerate(minutes)
        if any(_numbers(each))
    ]
    sums = [sum(numbers) for numbers in zip(*map(_numbers, minutes), strict=True)]
    legend = [
        tag.span(f"{number:,} {name}", class_=f"key {name}")
        for name, number in zip(ENDS, sums, strict=True)
    ]
    return tag.figure(
        tag.figcaption(f"Last {len(minutes)} minutes: ", legend),
        tag.svg(
            bars,
            viewBox=f"0 0 {len(minutes) * WIDTH} {HEIGHT}",
            preserveAspectRatio="none",
            role="img",
            aria_label=f"Tasks ended per minute. Peak: {most:,}.",
        ),
        tag.p(
            tag.span(_time(minutes[0])),
            tag.span(f"highest: {texts.count(most, 'task')} a minute"),
            tag.span(_time(minutes[-1])),
            class_="note",
        ),
        tag.p(COVERAGE_NOTE, class_="note"),
    )


def _numbers(minute: Ended) -> tuple[int, ...]:
    return tuple(max(getattr(minute, name), 0) for name in ENDS)


def _bars(minute: Ended, left: int, most: int) -> Iterator[Markup]:
    top = HEIGHT
    for name, number in zip(ENDS, _numbers(minute), strict=True):
        if number:
            height = max(number * HEIGHT // most, MIN_BAR_HEIGHT)
            top -= height
            yield tag.rect(x=left, y=max(top, 0), width=WIDTH - 2, height=height, class_=name)


def _time(minute: Ended) -> str:
    return f"{start_of(minute.minute):%H:%M} UTC"


def _tooltip(minute: Ended) -> str:
    told = zip(_numbers(minute), ENDS, strict=True)
    return f"{_time(minute)}: {', '.join(f'{number:,} {name}' for number, name in told)}"
