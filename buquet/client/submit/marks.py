"""Marks dependencies before their dependents are stored, so that none is pruned meanwhile."""

import logging
from collections.abc import Iterable
from datetime import datetime
from functools import lru_cache

from attrs import frozen

from buquet.concurrency.fan_out import act_on_each
from buquet.core import id_runs, index
from buquet.core.model import Batch, Mark, Task
from buquet.core.transitions import Facts
from buquet.errors import StoreUnavailable, StoreUnclear, UnknownDependency
from buquet.ledger.ledger import EditWrapper, Ledger
from buquet.ledger.reader import Loaded
lazy from buquet.core import dependencies

logger = logging.getLogger(__name__)

DEPENDENTS_WARNING_THRESHOLD = 100
"""A warning is logged once more than this many separate submits depend on the same task."""


@frozen
class MarkingResult:
    """The result of marking a submit's dependencies."""

    at: datetime
    batches_with_failures: set[str]
    """The ids of the batches in which a dependency had already failed when it was marked."""

    def require_fresh_marks(self, facts: Facts) -> None:
        """Raise `StoreUnavailable` if the marks may expire before the dependent is stored."""
        if facts.now - self.at > dependencies.MARK_LIFETIME / 2:
            raise StoreUnavailable(
                "Recording the dependencies took over half an hour, so the task was not stored. "
                "Submit it again. Dependencies from submit_many take a hundredth of the time."
            )


def mark(
    ledger: Ledger, dependents: Iterable[tuple[str, str]], guard: EditWrapper | None = None
) -> MarkingResult:
    """Record the dependents in their dependencies' batches, with one write for each batch.

    `dependents` has the id of each batch that will wait, with its packed dependencies.

    Raises:
        UnknownDependency: if one does not exist.
        StoreError: if one could not be marked.
    """
    done = MarkingResult(ledger.now(), set())
    marks: dict[str, list[Mark]] = {}
    for dependent, needs in dependents:
        for batch_id, runs in id_runs.by_batch(needs).items():
            marks.setdefault(batch_id, []).append(Mark(dependent, runs, done.at))

    def write(batch_id: str) -> None:
        batch = _write_marks(ledger, batch_id, marks[batch_id], guard)
        if any(map(dependencies.has_failed, _marked_tasks(batch, marks[batch_id]).values())):
            done.batches_with_failures.add(batch_id)
        own, *more = marks[batch_id]
        if not more:
            submits = sum(each.tasks == own.tasks for each in batch.marks)
            if submits > DEPENDENTS_WARNING_THRESHOLD:
                _warn_of_many_dependents(next(iter(id_runs.unpack(own.tasks))))

    list(act_on_each(write, marks, name="submit"))
    return done


@lru_cache(maxsize=1000)
def _warn_of_many_dependents(task_id: str) -> None:
    logger.warning(
        "Over %d separate submits depend on task %s, and each rewrites a note for all the earlier "
        "ones. Submit its dependents together with submit_many.",
        DEPENDENTS_WARNING_THRESHOLD,
        task_id,
    )


def _write_marks(
    ledger: Ledger, batch_id: str, marks: list[Mark], guard: EditWrapper | None
) -> Batch:
    def edit(batch: Batch, _: Facts) -> Batch:
        for task_id, task in _marked_tasks(batch, marks).items():
            if task is None:
                raise UnknownDependency(task_id)
        return dependencies.with_marks(batch, marks)

    absent = index.new_batch(batch_id, "")
    try:
        loaded = ledger.recent.load(batch_id) or Loaded(absent, None)
        marked = ledger.change(
            batch_id, guard(edit) if guard else edit, absent=absent, loaded=loaded
        )
    except StoreUnclear as error:  # a mark too many does no harm
        raise StoreUnavailable(f"Could not record a dependency: {error}") from error
    ledger.recent.remember(marked)
    return marked.batch


def _marked_tasks(batch: Batch, marks: list[Mark]) -> dict[str, Task | None]:
    return dependencies.tasks_in(batch, " ".join(dict.fromkeys(each.tasks for each in marks)))
