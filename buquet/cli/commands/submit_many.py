"""The command `submit-many`, which submits a task for each line of JSON."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import Annotated, Any, BinaryIO, cast

import typer
from attrs import define, field

from buquet.cli import reading
from buquet.cli.options import integer, parse_moment, parse_span
from buquet.cli.output import show
from buquet.cli.output.report import ids_to_stderr_on_failure
from buquet.cli.session import Call, Session
from buquet.client.queue import Queue
from buquet.client.submit.build import OPEN_BYTES
from buquet.core import payload, texts
from buquet.core.model import Task
from buquet.errors import (
    BuquetError,
    InvalidOptions,
    StoreError,
    SubmitManyError,
    UniqueConflict,
    shortened,
)
from buquet.handlers.options import SubmitOptions
from buquet.process.exits import INTERRUPTED, NOT_ALLOWED
from buquet.process.stopping import stop_on_signal

CHUNK_SIZE = 1000
"""How many lines are submitted per call. Ctrl-C takes effect between calls."""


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
                for lines in file.chunks_of(CHUNK_SIZE):
                    submission.submit(lines, file.unit)
                    file.is_partly_submitted = True
                    advance(len(lines))
        finally:
            submission.print_summary()


@define
class Submission:
    """Submits lines in chunks, and reports the stored tasks even after an error."""

    session: Session
    queue: Queue
    ids: list[str] = field(factory=list, init=False)
    """The ids of the stored tasks, in the order of their lines."""

    def submit(self, tasks: Chunk, unit: str) -> None:
        """Submit a chunk of lines.

        Raises:
            BuquetError: as `submit` does.
            Exit: if the process has been told to stop, or a key is taken.
        """
        first, last = min(tasks), max(tasks)
        with stop_on_signal(self.queue.store.clock, INTERRUPTED) as stop:
            try:
                self._record(self.queue.submit_many(tasks.values()))
            except SubmitManyError as error:
                self._record(error.stored)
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

    def _record(self, tasks: Sequence[Task]) -> None:
        ids = [task.id for task in tasks]
        self.ids += ids
        if not self.session.as_json and show.terminal() is None:
            with ids_to_stderr_on_failure(ids, "stored"):
                for task_id in ids:
                    show.say(task_id)

    def print_summary(self) -> None:
        """Print the number of tasks, or their ids as JSON."""
        with ids_to_stderr_on_failure(self.ids, "stored"):
            if self.session.as_json:
                show.say_json(self.ids)
            elif show.terminal():
                show.say(f"{texts.count(len(self.ids), 'task')} submitted.")


def _conflict(error: UniqueConflict, tasks: Chunk, unit: str) -> str:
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
    total = sum(map(len, TaskFile(queue, source, session.stored_call).chunks_of(CHUNK_SIZE)))
    source.seek(begin)
    return total


# --- reading the file: JSON Lines, or one JSON array

MAX_ERRORS_SHOWN = 10

_OPTIONS: dict[str, tuple[str, Callable[[str], Any]]] = {
    "key": ("idempotency_key", str),
    "ttl": ("ttl", parse_span),
    "expires_at": ("expires_at", parse_moment),
    "delay": ("delay", parse_span),
    "schedule_at": ("schedule_at", parse_moment),
    "priority": ("priority", integer(-100, 100)),
    "max_retries": ("max_retries", integer(0, 1_000_000)),
    "timeout": ("timeout_seconds", lambda text: parse_span(text).total_seconds()),
    "on_dependency_failure": ("on_dependency_failure", str),
}
"""The optional fields of a line, each with its option of `submit` and its parser."""

_FIELDS = ("type", "input", "depends_on", *_OPTIONS)

_TASK_PREFIX = re.compile(r"^tasks\[0\](\.|: )")
"""Matches the index with which `submit_many` starts an error."""

Chunk = dict[int, Call]
"""Tasks by line or item number."""


@define
class TaskFile:
    """One pass over a file of tasks."""

    queue: Queue
    source: BinaryIO
    stored_call: Callable[[Call], Call]
    unit: str = "line"
    """The word for an entry of the file in messages: "line" or "item"."""
    is_partly_submitted: bool = False
    _keys: dict[tuple[str, str], tuple[int, int]] = field(factory=dict, init=False)
    """For each type and key, its first line and the hash of that line's input."""
    _ids: dict[str, str] = field(factory=dict, init=False)
    """The full ids of the dependencies found so far, by the ids as typed."""

    def chunks_of(self, most: int) -> Iterator[Chunk]:
        """Yield validated tasks, up to `most` at a time. Raise for a chunk with invalid lines."""
        lines: dict[int, bytes] = {}
        size = 0
        for number, line in self._lines():
            lines[number] = line
            size += len(line)
            if len(lines) == most or size > OPEN_BYTES:
                yield self._checked(lines)
                lines, size = {}, 0
        if lines:
            yield self._checked(lines)

    def _lines(self) -> Iterator[tuple[int, bytes]]:
        rest, start = reading.chunks(self.source), b""
        for chunk in rest:
            start += chunk
            if start.strip() or len(start) > reading.MIB:
                break
        chunks = chain([start], rest)
        if not start.lstrip().startswith(b"["):
            return ((number, line) for number, line in reading.lines(chunks) if line.strip())
        self.unit = "item"
        items = reading.parse_json(reading.joined(chunks, "The array"), "The array")
        return enumerate(map(payload.dumps, items), 1)

    def _checked(self, lines: dict[int, bytes]) -> Chunk:
        tasks: Chunk = {}
        faults: list[str] = []
        now = self.queue.now()
        for number, line in lines.items():
            try:
                task = _parse(reading.parse_json(line, "it"), self._whole_id)
                tasks[number] = self.stored_call(task)
                next(self.queue.intake.items([tasks[number]], {}, now))
                self._check_key(number, task)
            except StoreError:
                raise
            except (BuquetError, typer.BadParameter) as error:
                text = _TASK_PREFIX.sub("", shortened(str(error))).rstrip(".")
                faults.append(f"{self.unit} {number:,}: {text}")
        if faults:
            hidden = len(faults) - MAX_ERRORS_SHOWN
            more = f"; and {hidden:,} more" if hidden > 0 else ""
            start = f" from {self.unit} {min(lines):,} on" if self.is_partly_submitted else ""
            raise InvalidOptions(
                f"Fix {'; '.join(faults[:MAX_ERRORS_SHOWN])}{more}. Nothing{start} was submitted."
            )
        return tasks

    def _whole_id(self, typed: str) -> str:
        if typed not in self._ids:
            self._ids[typed] = self.queue.inspector.whole_id(typed)
        return self._ids[typed]

    def _check_key(self, number: int, task: Call) -> None:
        task_type, input, options = task
        if (key := options.get("idempotency_key")) is not None:
            digest = hash(payload.canonical(input))
            first, known = self._keys.setdefault((task_type, key), (number, digest))
            if known != digest:
                raise InvalidOptions(
                    f"{self.unit} {first:,} has the key {key!r} with a different input"
                )


def _parse(given: Any, find: Callable[[str], str]) -> Call:
    if not isinstance(given, dict) or "type" not in given:
        raise InvalidOptions('not an object with a "type"')
    options: dict[str, Any] = {}
    for name, value in given.items():
        if name in _OPTIONS and value is not None:
            option, parse = _OPTIONS[name]
            try:
                options[option] = parse(str(value))
            except typer.BadParameter as error:
                raise InvalidOptions(f"{name}: {error.message}") from error
        elif name not in _FIELDS:
            raise InvalidOptions(f"unknown field {name!r}; valid fields: {', '.join(_FIELDS)}")
    if (ids := given.get("depends_on")) is not None:
        options["depends_on"] = [
            find(str(each)) for each in (ids if isinstance(ids, list) else [ids])
        ]
    return given["type"], given.get("input"), cast(SubmitOptions, options)
