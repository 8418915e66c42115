"""The command `report`."""

from textwrap import fill

import typer
from rich.text import Text

from buquet.cli import selection
from buquet.cli.commands.tasks import read_tasks
from buquet.cli.output import show
from buquet.cli.selection import Selector
from buquet.cli.session import Session
from buquet.client.query.report import (
    UNIQUE_KEY_CAVEAT,
    TypeReport,
    report_on,
    status_text,
    total_text,
)
from buquet.client.queue import Queue
from buquet.core.texts import clean
from buquet.process.exits import DONE


def report(session: Session, *, selector: Selector) -> None:
    """Summarize outcomes, times, deadlines and errors by type.

    Example: buquet report --since 7d
    """
    with session.queue() as queue:
        if selector.task_ids:
            tasks, code = read_tasks(queue, selector.task_ids)
            reports = report_on(tasks, queue.now())
            if not reports:
                selector.say_that_nothing_matches(queue)
        else:
            reports = _report_on_matches(session, queue, selector)
            code = DONE
    if session.as_json:
        show.say_json({name: each.to_dict() for name, each in reports.items()})
    else:
        _show_reports(reports)
    raise typer.Exit(code)


def _show_reports(reports: dict[str, TypeReport]) -> None:
    screen = show.terminal()
    sections = [(clean(name), _rows(sums)) for name, sums in reports.items()]
    total = total_text(reports.values())
    if total and screen:  # a script would take it for a type
        sections.append(("All types", [("total", total)]))
    for number, (name, rows) in enumerate(sections):
        if screen:
            show.say(Text.assemble("\n" if number else "", (name, "bold")))
            for label, text in rows:
                start = f"  {label:<11}"
                show.say(fill(text, screen.width, initial_indent=start, subsequent_indent=" " * 13))
        else:
            for row in rows:
                show.print_fields(name, *row)


def _report_on_matches(session: Session, queue: Queue, selector: Selector) -> dict[str, TypeReport]:
    now = queue.now()
    wanted = selector.select(session, queue, selector.filters(now) | {"limit": selector.limit})
    batches, requests = queue.inspector.estimate_list(wanted)
    show.announce_long_read(
        queue.store, batches, requests, is_upper_bound=selector.limit is not None
    )
    with show.progress(batches or None) as advance:
        reports = report_on(queue.inspector.tasks(wanted, advance=advance), now)
    if any(each.lacks_tasks for each in reports.values()):
        show.note(UNIQUE_KEY_CAVEAT)
    late = selection.count_late(session, queue, wanted)
    if not (reports or late.number):
        selector.say_that_nothing_matches(queue)
    show.print_late_tasks_notice(late)
    selection.warn_about_unknown_queues(wanted)
    return reports


def _rows(found: TypeReport) -> list[tuple[str, str]]:
    """Return the labels and texts that describe a type."""
    rows = [
        ("tasks", status_text(found.tasks)),
        ("retries", found.retry_text),
        ("waited", str(found.waited)),
        ("ran", str(found.ran)),
        ("deadlines", found.deadline_text),
    ]
    for reason, count in found.expiries.most_common():
        rows.append(("expired", f"{count:,} {reason}"))
    for label, errors in (("failed", found.failures), ("retrying", found.retrying)):
        for (error, place), count in errors.most_common():
            where = f" ({place})" if place else ""
            rows.append((label, f"{count:,} {error}{where}"))
    return [(label, clean(text)) for label, text in rows if text]
