"""Orders the tasks of a bulk change, so that each comes after its dependencies."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter
from itertools import chain
from sys import intern

from buquet.core import id_runs
from buquet.core.model import Task
from buquet.errors import DamagedObject


def dependencies_first(tasks: Iterable[Task]) -> Iterator[str]:
    """Yield the ids of tasks without dependencies as they come, and then the others in order."""
    needs: dict[str, str] = {}
    for task in tasks:
        if task.has_dependencies:
            needs[task.id] = needs_of(task)
        else:
            yield task.id
    yield from chain.from_iterable(levels(needs))


def needs_of(task: Task) -> str:
    """Return a task's dependencies for `levels`. Reporting damage is left to the change."""
    try:
        return intern(task.needs or "")
    except DamagedObject:
        return ""


def levels(needs: Mapping[str, str]) -> Iterator[list[str]]:
    """Split ids, given with what each task needs, into groups that need only earlier groups."""
    # The nodes are the distinct lists, since thousands of tasks may share a long one.
    sharing: dict[str, list[str]] = {}
    for task_id, runs in needs.items():
        sharing.setdefault(runs, []).append(task_id)
    sorter = TopologicalSorter(
        {runs: [needs[each] for each in id_runs.unpack(runs) if each in needs] for runs in sharing}
    )
    with suppress(CycleError):  # a unique task may have the id of one that was pruned
        sorter.prepare()
    while sharing:
        ready = sorter.get_ready()
        sorter.done(*ready)
        yield [task_id for runs in ready or list(sharing) for task_id in sharing.pop(runs)]
