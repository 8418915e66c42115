"""The command `sweeper`, which keeps a queue tidy where no worker does."""

from __future__ import annotations

import logging
from contextlib import nullcontext
from datetime import timedelta
from typing import Annotated

import typer

from buquet.cli.commands.sweep import Target
from buquet.cli.options import LogFormatOption, MetricsHost, MetricsPort, duration
from buquet.cli.output import show
from buquet.cli.session import Session
from buquet.core import texts
from buquet.core.times import format_duration
from buquet.process import exporter, stdout
from buquet.process.exits import DONE
from buquet.process.logs import log_to_stderr
from buquet.process.service import LOOPBACK
from buquet.process.stopping import stop_on_signal
from buquet.sweeper import Sweeper

logger = logging.getLogger("buquet.cli.commands.sweep")  # users filter their logs by this name


def sweeper(
    session: Session,
    *,
    target: Target = None,
    interval: Annotated[
        timedelta | None, duration("Time from one sweep to the next: 60s, 5m.  [default: 60s]")
    ] = None,
    metrics_port: MetricsPort = None,
    metrics_host: MetricsHost = LOOPBACK,
    log_format: LogFormatOption = None,
) -> None:
    """Sweep repeatedly, until SIGTERM or Ctrl-C.

    Workers sweep by themselves. Use this for a queue that has no worker for a while.

    Example: buquet sweeper --interval 5m
    """
    span = timedelta(seconds=60) if interval is None else interval
    if span < timedelta(seconds=1):
        raise typer.BadParameter("--interval must be at least one second")
    level = logging.WARNING if session.quiet else logging.INFO
    with (
        stdout.reserved_for_json(session.as_json),
        session.queue_with_hooks(target) as queue,
        stop_on_signal(queue.store.clock, DONE) as stop,  # even in the middle of a sweep
    ):
        log_to_stderr(debug=session.debug, level=level, log_format=log_format)
        exporter.serve(metrics_port, metrics_host)
        events = queue.inspector.count_events()
        sweeping = Sweeper(queue)
        logger.info("Sweeping every %s.", format_duration(span))
        site = session.site
        with site.relaying() if site and site.queue is queue else nullcontext():
            backlog = sweeping.sweep_once(ahead=3 * span).backlog
            ready = sum(each.ready for each in backlog.values())
            logger.info("%s ready.", texts.count(ready, "task"))
            sweeping.run(stop, interval=span)
    logger.info("The sweeper has stopped.")
    if session.as_json:
        show.say_json(dict(events))
