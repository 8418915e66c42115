"""The commands that free space: `prune` and `compact`."""

from datetime import timedelta
from typing import Annotated

import typer
from attrs import asdict

from buquet.cli.options import QueueNames, Statuses, duration, flag, option, split_names
from buquet.cli.output import show
from buquet.cli.selection import select
from buquet.cli.session import Session
from buquet.client import hints
from buquet.core.texts import count
from buquet.errors import ConfigurationError
from buquet.process.exits import FAILED
from buquet.store.sqlite import SqliteStore
from buquet.store.sqlite.compact import compact as compact_file

_REASONS_FOR_KEEPING = {
    "kept": "a batch is deleted as a whole, and other tasks in it are unfinished or do not match",
    "reserved": "the unique or idempotency key is still reserved",
    "needed": "an unfinished task depends on the batch",
}


def prune(
    session: Session,
    *,
    older_than: Annotated[
        timedelta, duration("Minimum time since a task last changed: 7d, 12w. At least a day.")
    ],
    status: Statuses = None,
    task_type: Annotated[
        str | None, option("TYPE", "Only this type, or a pattern: shop.*", "--type", "-t")
    ] = None,
    queue_name: QueueNames = None,
    dry_run: Annotated[
        bool, flag("--dry-run", "Show what would be deleted, without deleting it.")
    ] = False,
) -> None:
    """Delete old finished tasks.

    Tasks are stored in batches, and a batch is deleted once all its tasks are old enough.

    Example: buquet prune --older-than 30d
    """
    if session.site and not dry_run:
        session.site.before_prune()
    with session.queue() as queue:
        names = split_names(queue_name)
        select(session, queue, {"queue_name": names})  # it may have to import the functions
        report = queue.prune(
            older_than=older_than,
            status=status,
            task_type=task_type,
            queue_name=names,
            dry_run=dry_run,
        )
    if session.as_json:
        show.say_json(asdict(report))
    else:
        for name, number in asdict(report).items():
            if name not in _REASONS_FOR_KEEPING:
                show.say(f"{name}: {number}")
            elif number:
                show.note(f"Kept {count(number, 'matching task')}: {_REASONS_FOR_KEEPING[name]}.")
    if report.errors:
        show.error("Some batches could not be read. The log above names them.")
        raise typer.Exit(FAILED)


def compact(session: Session) -> None:
    """Shrink a SQLite file that is not in use.

    This also converts a file created by version 0.2 or earlier to the smaller layout.

    Example: buquet compact --url sqlite:///queue.db
    """
    with session.queue() as queue:
        store = queue.store
    if not isinstance(store, SqliteStore):
        raise ConfigurationError(
            f"Only a SQLite file can be compacted. On other stores, use {hints.program()} prune."
        )
    store.close()
    compact_file(store.path)
    size = store.path.stat().st_size
    session.print_result({"bytes": size}, f"bytes: {size}")
