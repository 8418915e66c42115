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
    """Check filters, and look up the types of their queues."""
    wanted = queue.inspector.select(filters)
    if wanted.queues and wanted.queues.unknown and learn_from_app(session, queue):
        return queue.inspector.select(filters)
    return wanted


def learn_from_app(session: Session, queue: Queue) -> bool:
    """Import the configured `app`, and tell a queue its functions. Return whether there is one.

    Call this only if no live worker knows the answer: `app` may not be importable here.
    """
    if session.site or not session.app:
        return False
    try:
        session.export()
        with redirect_stdout(sys.stderr):
            known = load_worker(session.app).queue.intake
        queue.intake.handlers.maps += known.handlers.maps
        queue.intake.on_site = known.on_site
    except BuquetError as error:
        show.warn(f"Could not read the queue names of {session.app}: {error}")
    return True


def warn_of_unknown(wanted: Selection) -> None:
    """Say if tasks were left out because their queue is not known."""
    if wanted.notice:
        show.warn(texts.clean(wanted.notice))
