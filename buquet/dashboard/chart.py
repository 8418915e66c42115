"""A chart of how many tasks have ended, minute by minute, drawn as SVG."""

from collections.abc import Iterator, Sequence

from buquet.core import texts
from buquet.core.keys import time_of_epoch_minute
from buquet.core.records import Ended
from buquet.dashboard.markup import Markup, tag

CHARTED_STATUSES = ("completed", "failed", "expired")

INCOMPLETE_DATA_NOTICE = (
    "Covers only the heartbeats of live workers and of those that this dashboard has seen, "
    "plus the failed and expired tasks that it has read. Other tasks are missing."
)

CHART_HEIGHT = 100
MINUTE_WIDTH = 10
BAR_WIDTH = 8
"""The width of a minute's bar. Like all sizes here, it is in SVG units."""

MIN_BAR_HEIGHT = 3
"""The least height of a bar's segment, so that one failure among thousands stays visible."""


def chart(minutes: Sequence[Ended], *, has_stored_ends: bool) -> Markup:
    """Return a stacked bar for each minute, with totals; or a message if no task has ended."""
    most = max(sum(_counts_by_status(each)) for each in minutes)
    if not most and has_stored_ends:
        text = f"No tasks completed, failed or expired in the last {len(minutes)} minutes."
        return tag.p(text, class_="empty")
    if not most:
        text = f"Workers report no tasks that finished in the last {len(minutes)} minutes."
        return tag.p(f"{text} {INCOMPLETE_DATA_NOTICE}", class_="empty")
    bars = [
        tag.g(tag.title(_tooltip(minute)), _stacked_bar(minute, index * MINUTE_WIDTH, most))
        for index, minute in enumerate(minutes)
        if any(_counts_by_status(minute))
    ]
    legend = [
        tag.span(f"{sum(numbers):,} {name}", class_=f"key {name}")
        for name, *numbers in zip(CHARTED_STATUSES, *map(_counts_by_status, minutes), strict=True)
    ]
    return tag.figure(
        tag.figcaption(f"Last {len(minutes)} minutes: ", legend),
        tag.svg(
            bars,
            viewBox=f"0 0 {len(minutes) * MINUTE_WIDTH} {CHART_HEIGHT}",
            preserveAspectRatio="none",
            role="img",
            aria_label=f"Tasks finished per minute. Peak: {most:,}.",
        ),
        tag.p(
            tag.span(_time_label(minutes[0])),
            tag.span(f"highest: {texts.count(most, 'task')} a minute"),
            tag.span(_time_label(minutes[-1])),
            class_="note",
        ),
        None if has_stored_ends else tag.p(INCOMPLETE_DATA_NOTICE, class_="note"),
    )


def _counts_by_status(minute: Ended) -> tuple[int, ...]:
    return tuple(max(getattr(minute, name), 0) for name in CHARTED_STATUSES)


def _stacked_bar(minute: Ended, left: int, most: int) -> Iterator[Markup]:
    top = CHART_HEIGHT
    for name, number in zip(CHARTED_STATUSES, _counts_by_status(minute), strict=True):
        if number:
            height = max(number * CHART_HEIGHT // most, MIN_BAR_HEIGHT)
            top -= height
            yield tag.rect(x=left, y=max(top, 0), width=BAR_WIDTH, height=height, class_=name)


def _time_label(minute: Ended) -> str:
    return f"{time_of_epoch_minute(minute.minute):%H:%M} UTC"


def _tooltip(minute: Ended) -> str:
    counts = zip(_counts_by_status(minute), CHARTED_STATUSES, strict=True)
    return f"{_time_label(minute)}: {', '.join(f'{number:,} {name}' for number, name in counts)}"
