"""Builds the tree of a task's dependencies and their progress, with a limited number of reads."""

from functools import cache, partial
from itertools import islice

from attrs import evolve

from buquet.client.query.description import Line, Listing
from buquet.client.query.listing import read_batch
from buquet.client.query.read_ahead import read_each
from buquet.core import id_runs
from buquet.core.dependencies import has_failed, tasks_in
from buquet.core.model import Task, TaskStatus
from buquet.ledger.ledger import Ledger

MAX_BATCHES_READ = 40
"""How many batches are read for a tree."""

MAX_DEPENDENCIES_SHOWN = 10
"""How many dependencies are shown for one task."""

MAX_NODES = 50
MAX_DEPTH = 5


class TreeReader:
    """Reads the dependency tree of one task, limited in depth, size and number of reads."""

    def __init__(self, ledger: Ledger) -> None:
        self._store = ledger.store
        self._needs = ledger.dependencies.needs
        self._read = cache(partial(read_batch, ledger))
        self._nodes_left = MAX_NODES

    def dependencies(self, task: Task, depth: int = 0) -> Listing | None:
        """List a task's failed dependencies first, and recurse into the uncompleted ones."""
        runs = list(id_runs.by_batch(self._needs(task)).items())
        if not runs:
            return None
        sizes = [sum(1 for _ in id_runs.unpack(own)) for _, own in runs]
        # The batches before the cursor have completed, or the task would not be waiting.
        is_strict = task.on_dependency_failure != "run"
        start = max(task.cursor or 0, 0) if is_strict and task.is_waiting else 0
        are_done = is_strict and task.started_at is not None
        reads = MAX_BATCHES_READ - self._read.cache_info().currsize if depth < MAX_DEPTH else 0
        found: dict[str, Task | None] = {}
        own_by_batch = dict(runs[start : start + reads])
        batches = read_each(self._store, self._read, own_by_batch)
        for batch, own in zip(batches, own_by_batch.values(), strict=True):
            found |= tasks_in(batch, own)
        order = sorted(
            found,
            key=lambda task_id: (not has_failed(found[task_id]), _has_completed(found[task_id])),
        )
        shown = list(islice(order, min(MAX_DEPENDENCIES_SHOWN, self._nodes_left)))
        self._nodes_left -= len(shown)
        completed = sum(sizes[:start]) + sum(map(_has_completed, found.values()))
        return Listing(
            lines=[self._line(each, found[each], depth + 1) for each in shown],
            total=sum(sizes),
            completed=sum(sizes) if are_done else completed,
            is_exact=are_done or start + reads >= len(runs),
        )

    def _line(self, task_id: str, task: Task | None, depth: int) -> Line:
        if task is None:  # it was pruned, or can't be read
            return Line(id=task_id, status="gone")
        below = None if _has_completed(task) else self.dependencies(task, depth)
        return evolve(Line.of(task), dependencies=below)


def _has_completed(task: Task | None) -> bool:
    return task is not None and task.outcome is TaskStatus.COMPLETED
