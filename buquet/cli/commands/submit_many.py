"""The command `submit-many`, which submits a task for each line of JSON."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, BinaryIO

import typer
from attrs import define, field

from buquet.cli.commands.task_file import Portion, TaskFile
from buquet.cli.output import show
from buquet.cli.output.report import named_if_output_is_lost
from buquet.cli.session import Session
from buquet.client.queue import Queue
from buquet.core import texts
from buquet.core.model import Task
from buquet.errors import SubmitManyError, UniqueConflict, shortened
from buquet.process.exits import INTERRUPTED, NOT_ALLOWED
from buquet.process.stopping import until_told_to_stop

PORTION = 1000
"""How many lines are submitted at a time. In between, Ctrl-C is obeyed."""


def submit_many(
    session: Session,
    *,
    source: Annotated[
        typer.FileBinaryRead,
        typer.Argument(
            metavar="FILE", help="JSON objects, one per line or in an array; - for stdin."
        ),
    ],
) -> None:
    """Submit a task for each line of a file, and print the ids.

    Each line is a JSON object with a type and, optionally, an input and the options of submit. A
    line with a key can safely be submitted again.

    Example: buquet submit-many jobs.jsonl
    """
    with session.queue(is_new=True) as queue:
        total = _check_all(session, queue, source) if source.seekable() else None
        file, submission = TaskFile(queue, source, session.stored_call), Submission(session, queue)
        try:
            with show.progress(total) as advance:
                for lines in file.portions(PORTION):
                    submission.submit(lines, file.unit)
                    file.is_partly_submitted = True
                    advance(len(lines))
        finally:
            submission.sum_up()


@define
class Submission:
    """Submits lines in portions, and reports what is stored, even after an error."""

    session: Session
    queue: Queue
    ids: list[str] = field(factory=list, init=False)
    """The ids of the stored tasks, in the order of their lines."""

    def submit(self, tasks: Portion, unit: str) -> None:
        """Submit a portion of the lines.

        Raises:
            BuquetError: as `submit` does.
            Exit: if the process has been told to stop, or a key is taken.
        """
        first, last = min(tasks), max(tasks)
        with until_told_to_stop(self.queue.store.clock, INTERRUPTED) as stop:
            try:
                self._tell(self.queue.submit_many(tasks.values()))
            except SubmitManyError as error:
                self._tell(error.stored)
                show.error(
                    f"Stored {len(error.stored):,} of {unit}s {first:,} to {last:,}. "
                    "Lines with a key can safely be submitted again."
                )
                if isinstance(error.__cause__, UniqueConflict):
                    show.error(_conflict(error.__cause__, tasks, unit))
                    raise typer.Exit(NOT_ALLOWED) from None
                raise (error.__cause__ or error) from None
        if stop.is_set():
            show.note(f"Stored {unit}s up to {last:,}, and none after that.")
            raise typer.Exit(INTERRUPTED)

    def _tell(self, tasks: Sequence[Task]) -> None:
        ids = [task.id for task in tasks]
        self.ids += ids
        if not self.session.as_json and show.terminal() is None:
            with named_if_output_is_lost(ids, "stored"):
                for task_id in ids:
                    show.say(task_id)

    def sum_up(self) -> None:
        """Print the number of tasks, or their ids as JSON."""
        with named_if_output_is_lost(self.ids, "stored"):
            if self.session.as_json:
                show.say_json(self.ids)
            elif show.terminal():
                show.say(f"{texts.count(len(self.ids), 'task')} submitted.")


def _conflict(error: UniqueConflict, tasks: Portion, unit: str) -> str:
    numbers = [
        f"{number:,}"
        for number, (_, _, options) in tasks.items()
        if options.get("idempotency_key") == error.key
    ]
    return shortened(
        f"The key {error.key!r} belongs to task {error.task_id!r}, which has a different input or "
        f"type. Use another key in {unit} {' or '.join(numbers)}."
    )


def _check_all(session: Session, queue: Queue, source: BinaryIO) -> int:
    """Check all lines before any is submitted; return how many there are."""
    begin = source.tell()
    total = sum(map(len, TaskFile(queue, source, session.stored_call).portions(PORTION)))
    source.seek(begin)
    return total
