"""The command `report`."""

from __future__ import annotations

from textwrap import fill

import typer
from rich.text import Text

from buquet.cli import selection
from buquet.cli.commands.tasks import read_tasks
from buquet.cli.output import show
from buquet.cli.selection import Selector
from buquet.cli.session import Session
from buquet.client.query.report import STATUSES, UNIQUE_KEY_CAVEAT, TypeReport, report_on
from buquet.client.queue import Queue
from buquet.core.texts import clean
from buquet.process.exits import DONE
from buquet.store.prices import price_of

LONG_READ_REQUESTS = 1000
"""From this many requests on, a report says first what it will cost."""


def report(session: Session, *, selector: Selector) -> None:
    """Sum up tasks by type: outcomes, times, deadlines and errors.

    Example: buquet report --since 7d
    """
    with session.queue() as queue:
        if selector.task_ids:
            tasks, code = read_tasks(queue, selector.task_ids)
            reports = report_on(tasks, queue.now())
        else:
            reports = _report_on_matches(session, queue, selector)
            code = DONE
    if session.as_json:
        show.say_json({name: each.to_dict() for name, each in reports.items()})
    elif screen := show.terminal():
        for number, (name, sums) in enumerate(reports.items()):
            show.say(Text.assemble("\n" if number else "", (clean(name), "bold")))
            for label, text in _rows(sums):
                show.say(
                    fill(
                        text,
                        screen.width,
                        initial_indent=f"  {label:<11}",
                        subsequent_indent=" " * 13,
                    )
                )
    else:
        for name, sums in reports.items():
            for row in _rows(sums):
                show.print_fields(clean(name), *row)
    if not reports:
        show.note(
            "No tasks match."
            if selector.has_filters or selector.limit == 0
            else "There are no tasks."
        )
    raise typer.Exit(code)


def _report_on_matches(session: Session, queue: Queue, selector: Selector) -> dict[str, TypeReport]:
    now = queue.now()
    wanted = selection.select(session, queue, selector.filters(now) | {"limit": selector.limit})
    batches, requests = queue.inspector.estimate_list(wanted)
    if (total := sum(requests.values())) >= LONG_READ_REQUESTS:
        show.note(
            f"Reading {'about' if selector.limit is None else 'up to'} {batches:,} batches: "
            f"{total:,} requests, ${max(price_of(requests), 0.001):.3f} on AWS."
        )
    with show.progress(batches or None) as advance:
        reports = report_on(queue.inspector.tasks(wanted, advance=advance), now)
    if any(each.lacks_tasks for each in reports.values()):
        show.note(UNIQUE_KEY_CAVEAT)
    selection.warn_about_unknown_queues(wanted)
    return reports


def _rows(found: TypeReport) -> list[tuple[str, str]]:
    """Return the labels and texts that describe a type."""
    counts = (f"{found.tasks[each]:,} {each}" for each in STATUSES if found.tasks[each])
    rows = [
        ("tasks", ", ".join(counts)),
        ("waited", str(found.waited)),
        ("ran", str(found.ran)),
        ("deadlines", found.deadline_text),
    ]
    for reason, count in found.expiries.most_common():
        rows.append(("expired", f"{count:,} {reason}"))
    for (error, place), count in found.failures.most_common():
        where = f" ({place})" if place else ""
        rows.append(("failed", f"{count:,} {error}{where}"))
    return [(label, clean(text)) for label, text in rows if text]
