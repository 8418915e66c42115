"""Finds out which task types the queues of `--queue-name` have."""

from __future__ import annotations

import sys
from contextlib import redirect_stdout

from buquet.cli.output import show
from buquet.cli.session import Session
from buquet.client.query.selection import Filters, Selection
from buquet.client.queue import Queue
from buquet.core import texts
from buquet.errors import BuquetError
from buquet.process.loading import load_worker


def select(session: Session, queue: Queue, filters: Filters) -> Selection:
    """Check filters. For a queue that no live worker knows, import the configured `app`.

    Only then, since it may not be importable where the command runs.
    """
    wanted = queue.inspector.select(filters)
    if not (wanted.queues and wanted.queues.unknown and session.app) or session.site:
        return wanted
    try:
        session.export()
        with redirect_stdout(sys.stderr):
            queue.intake.handlers.maps += load_worker(session.app).queue.intake.handlers.maps
    except BuquetError as error:
        show.warn(f"Could not read the queue names of {session.app}: {error}")
    return queue.inspector.select(filters)


def warn_of_unknown(wanted: Selection) -> None:
    """Say if tasks were left out because their queue is not known."""
    if wanted.notice:
        show.warn(texts.clean(wanted.notice))
