"""`buquet compact`."""

from __future__ import annotations

from buquet.cli.output import show
from buquet.cli.session import Session
from buquet.errors import ConfigurationError
from buquet.store.sqlite import SqliteStore
from buquet.store.sqlite.compact import compact as compact_file


def compact(session: Session) -> None:
    """Shrink a SQLite file that is not in use.

    It also converts a file of version 0.2 or earlier to the smaller layout.

    Example: buquet compact --url sqlite:///queue.db
    """
    with session.queue() as queue:
        store = queue.store
    if not isinstance(store, SqliteStore):
        raise ConfigurationError("Only a SQLite file can be compacted. On S3, use buquet prune.")
    store.close()
    compact_file(store.path)
    size = store.path.stat().st_size
    if session.as_json:
        show.say_json({"bytes": size})
    else:
        show.say(f"bytes: {size}")
