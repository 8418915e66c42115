"""The command `sweep`, which tidies a queue once."""

from __future__ import annotations

import logging
from typing import Annotated

import typer
from attrs import asdict

from buquet.cli.commands.stats import backlog_as_json
from buquet.cli.output import show
from buquet.cli.session import Session
from buquet.core import texts
from buquet.process import stdout
from buquet.process.exits import FAILED
from buquet.process.logs import log_to_stderr
from buquet.sweeper import Sweeper

Target = Annotated[
    str | None,
    typer.Argument(
        metavar="[MODULE:ATTR]",
        help="Use the queue of this Worker, and call its hooks. It runs no tasks.",
    ),
]


def sweep(
    session: Session,
    *,
    target: Target = None,
    full: Annotated[
        bool, typer.Option("--full", help="Read every batch in the queue, and repair the index.")
    ] = False,
) -> None:
    """Expire late tasks and recover those of dead workers, once. For cron.

    Example: buquet sweep app.tasks:worker
    """
    with stdout.reserved_for_json(session.as_json), session.queue_with_hooks(target) as queue:
        # A line for each task that expired would be a long mail from cron.
        log_to_stderr(debug=session.debug, level=logging.WARNING)
        if session.site and session.site.queue is queue:
            session.site.relay()
        report = Sweeper(queue).sweep_once(full=full)
    counts = asdict(report, filter=lambda attribute, _: attribute.name not in ("backlog", "pruned"))
    if session.as_json:
        show.say_json({**counts, "backlog": backlog_as_json(report.backlog, "running", "late")})
    else:
        for name, number in counts.items():
            show.say(f"{name}: {number}")
    if report.errors:
        batches = texts.count(report.errors, "batch", "batches")
        show.error(f"{batches} could not be swept. The log above names them.")
        raise typer.Exit(FAILED)
