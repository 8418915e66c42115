"""The overview's notice of rows that wait in the app's outbox."""

from datetime import datetime, timedelta

from buquet.client import hints
from buquet.core import texts
from buquet.core.backlog import OutboxCount
from buquet.dashboard.markup import Markup, markup, tag
from buquet.dashboard.widgets import View, ago, warning


def outbox_notices(view: View) -> Markup:
    """Return a paragraph for each database whose outbox has rows, or can't be read."""
    now = view.queue.store.clock.now()  # the store may be down
    return markup([_notice(count, now) for count in view.snapshots.outbox_counts()])


def _notice(count: OutboxCount, now: datetime) -> Markup | None:
    outbox = f"The outbox of database {count.database!r}"
    if count.error:
        return warning(f"{outbox} could not be read: {count.error}")
    if not count.rows:
        return None
    return tag.p(
        f"{outbox} has {texts.count(count.rows, 'row')}. Oldest: ",
        ago(now - timedelta(seconds=count.oldest_seconds), now),
        f". To see why, run {hints.program()} doctor." if count.is_overdue else ".",
        class_="warning" if count.is_overdue else "note",
    )
