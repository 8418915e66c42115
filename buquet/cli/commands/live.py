"""The command `tail`, which shows changes of tasks as they happen."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from itertools import islice

import typer
from attrs import define, evolve, field
from rich.text import Text

from buquet.cli.output import show
from buquet.cli.output.report import report_errors
from buquet.cli.output.tables import cell, status_cell, truncate_middle
from buquet.cli.selection import Selector, select, warn_about_unknown_queues
from buquet.cli.session import Session
from buquet.cli.task_ids import find_ids
from buquet.client.query.selection import Selection
from buquet.client.queue import Queue
from buquet.clock import Clock, SystemClock
from buquet.core import keys, texts
from buquet.core.model import Revision, Task
from buquet.core.times import json_values
from buquet.process import stdout
from buquet.process.exits import DONE
from buquet.process.stopping import stop_on_signal
from buquet.store import walk

POLL_SECONDS = 2.0
"""The shortest time between two polls."""

REQUESTS_PER_MINUTE = 120

MAX_REMEMBERED_TASKS = 100_000
"""How many changed tasks are remembered. Older ones may be reported twice."""

BATCHES_PER_SORT = 20
"""How many changed batches are read before their changes are sorted and shown."""

OVERLAP = timedelta(seconds=2)
"""How much consecutive polls overlap, since stores round modification times to seconds."""

_EVENT = 20
_WIDE = 110


@define
class Budget:
    """Spaces requests evenly, to stay within `REQUESTS_PER_MINUTE`."""

    clock: Clock
    wait: Callable[[float], bool]
    """Waits for some seconds; returns whether to stop."""
    _free_at: float = field(default=0.0, init=False)

    def spend(self, operation: str) -> None:  # noqa: ARG002 -- as stores call it
        """Count a request."""
        now = self.clock.monotonic()
        self._free_at = max(self._free_at, now) + 60 / REQUESTS_PER_MINUTE

    def pause(self, least: float = 0.0) -> bool:
        """Wait until the next request is allowed. Return whether to stop."""
        return self.wait(max(self._free_at - self.clock.monotonic(), least))


@define
class Changes:
    """Polls for changes of tasks."""

    queue: Queue
    budget: Budget
    wanted: Selection
    since: datetime
    task_ids: tuple[str, ...] = ()
    """The tasks to follow; empty for all."""
    _versions: dict[str, int] = field(factory=dict, init=False)
    """The last version of each task that has been shown."""

    def __iter__(self) -> Iterator[tuple[Task, Revision]]:
        """Yield each change once, until told to stop."""
        earliest = self.since
        while True:
            begun = self.queue.now()
            batch_ids = iter(self._changed_batches(earliest - OVERLAP))
            while some := list(islice(batch_ids, BATCHES_PER_SORT)):
                tasks = (task for batch_id in some for task in self._read(batch_id))
                new = [(task, each) for task in tasks for each in self._new_revisions(task)]
                yield from sorted(new, key=lambda change: change[1].at)
            earliest = begun
            if len(self._versions) > MAX_REMEMBERED_TASKS:
                self._versions.clear()
                self.since = earliest
            if self.budget.pause(POLL_SECONDS):
                return

    def _changed_batches(self, earliest: datetime) -> list[str]:
        """Return the ids of the batches that have changed since a time, oldest first."""
        found: dict[str, datetime] = {}
        for unfinished, modified in self.queue.inspector.unfinished_batches():
            if modified >= earliest:
                found[unfinished] = modified
            if self.budget.pause():
                return []
        for listed in walk(self.queue.store, keys.BATCHES):
            if listed.modified >= earliest and (batch_id := keys.batch_id_of(listed.key)):
                found[batch_id] = listed.modified
            if self.budget.pause():
                return []
        return sorted(found, key=found.__getitem__)

    def _read(self, batch_id: str) -> tuple[Task, ...]:
        if self.budget.pause():
            return ()
        batch = self.queue.inspector.readable_batch(batch_id)
        return batch.tasks if batch else ()

    def _new_revisions(self, task: Task) -> Iterator[Revision]:
        told = self._versions.get(task.id, 0)
        self._versions[task.id] = task.version
        if self.task_ids and task.id not in self.task_ids:
            return
        for revision in task.history:
            then = evolve(task, status=revision.status, updated_at=revision.at)
            if revision.version > told and revision.at >= self.since and self.wanted.has(then):
                yield revision


def tail(session: Session, *, selector: Selector) -> None:
    """Show task changes as they happen, until Ctrl-C.

    With --json, each line is a JSON object. --since starts with earlier changes, and --limit exits
    after that many.

    Example: buquet tail --status failed
    """
    clock = SystemClock()
    with stop_on_signal(clock, DONE) as stop:
        budget = Budget(clock, stop.wait)
        with session.queue(on_request=budget.spend) as queue:
            ids, errors = find_ids(queue, selector.task_ids or ())
            code = report_errors(errors, is_all=not ids)
            if selector.task_ids and not ids:
                raise typer.Exit(code)
            now = queue.now()
            filters = selector.filters(now)
            since = filters.pop("since", None) or now
            wanted = select(session, queue, filters)
            warn_about_unknown_queues(wanted)
            changes = Changes(queue, budget, wanted, since, tuple(ids))
            for task, revision in islice(changes, selector.limit):
                _show(session, task, revision)
                stdout.flush()


def _show(session: Session, task: Task, revision: Revision) -> None:
    if session.as_json:
        told = {"id": task.id, "task_type": task.task_type, "name": task.name} | json_values(
            revision
        )
        show.say_json(told, on_one_line=True)
    elif console := show.terminal():
        show.say(_row(task, revision, console.width))
    else:
        names = (task.id, revision.status, task.task_type, revision.event, revision.by)
        show.say_fields(texts.absolute(revision.at), *map(texts.clean, names))


def _row(task: Task, revision: Revision, width: int) -> Text:
    row = Text(f"{revision.at:%H:%M:%S}  {texts.clean(task.id)}  ")
    row.append(status_cell(revision.status))
    if width >= _WIDE:
        row.append(f"  {cell(texts.clean(revision.event), _EVENT)}")
    return row.append(f"  {truncate_middle(texts.clean(task.name), width - len(row.plain) - 2)}")
