"""Reports which tasks a command has stored, changed or skipped."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager

import typer

from buquet.cli.output import show
from buquet.cli.session import Session
from buquet.client.queue import Queue
from buquet.core import texts
from buquet.core.model import Task
from buquet.errors import BuquetError, Contention, StoreError
from buquet.process import stdout
from buquet.process.exits import BROKEN_PIPE, DONE, FAILED, code_of


def report_new(session: Session, tasks: Sequence[Task], queue: Queue) -> None:
    """Print the ids of new tasks, and warn if a deadline has already passed."""
    now = queue.now()
    for task in tasks:
        if not session.as_json:
            show.say(task.id)
        if task.is_expired_at(now):
            show.note(f"{task.id} will never run: its deadline has passed.")
        elif task.expires_at is not None and show.terminal():
            show.note(f"It must start by {texts.when(task.expires_at, now)}.")


@contextmanager
def ids_to_stderr_on_failure(ids: Sequence[str], done: str) -> Iterator[None]:
    """If stdout can't be written, list the changed tasks on stderr instead."""
    try:
        yield
        stdout.flush()
    except (stdout.OutputLost, BrokenPipeError) as error:
        if not ids:
            raise
        stdout.discard_output()
        reason = error if isinstance(error, stdout.OutputLost) else "broken pipe"
        number = texts.count(len(ids), "task was", "tasks were")
        named = " ".join(ids)
        show.error(f"Can't write to stdout ({reason}), but {number} {done}: {named}")
        code = BROKEN_PIPE if isinstance(error, BrokenPipeError) else FAILED
        raise typer.Exit(code) from None


def report_errors(errors: Collection[BuquetError], *, is_all: bool = False) -> int:
    """Print the error of each skipped task, and return the exit code.

    `is_all` says that no task succeeded. A single error is then raised, for its own exit code.
    """
    if is_all and len(errors) == 1:
        raise next(iter(errors))
    for error in errors:
        show.error(texts.clean(error))
    store_error = first_store_error(errors)
    return code_of(store_error) if store_error else FAILED if errors else DONE


def first_store_error(errors: Iterable[BuquetError]) -> StoreError | None:
    """Return the first error that means that the store can't be used, if any."""
    store_error = (each for each in errors if isinstance(each, StoreError))
    return next((each for each in store_error if not isinstance(each, Contention)), None)
