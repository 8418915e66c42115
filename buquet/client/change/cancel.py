"""Cancels many tasks."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial

from attrs import field, frozen

from buquet.client.change.update import BulkChange, Results, normalized
from buquet.client.query.selection import Selection
from buquet.core import keys, transitions
from buquet.core.model import Task
from buquet.errors import CannotCancel, TaskError, TaskNotFound
from buquet.ledger.ledger import Ledger


@frozen(kw_only=True)
class CancelReport:
    """The outcome of `cancel_many`: ids of tasks."""

    cancelled: tuple[str, ...] = ()
    """Cancelled, now or before."""
    requested: tuple[str, ...] = ()
    """Running: their handlers were asked to stop."""
    ended: tuple[str, ...] = ()
    """Already ended in another way, and left alone."""
    not_found: tuple[str, ...] = ()
    """There are no such tasks."""
    errors: Mapping[str, str] = field(factory=dict)
    """Why batches could not be read or changed, by batch id."""

    @classmethod
    def of(cls, results: Results) -> CancelReport:
        """Sort the outcomes by kind."""
        tasks = [each for each in results.values() if isinstance(each, Task)]
        errors = [
            (task_id, each) for task_id, each in results.items() if not isinstance(each, Task)
        ]
        return cls(
            cancelled=tuple(task.id for task in tasks if task.status.is_final),
            requested=tuple(task.id for task in tasks if not task.status.is_final),
            ended=tuple(task_id for task_id, each in errors if isinstance(each, CannotCancel)),
            not_found=tuple(task_id for task_id, each in errors if isinstance(each, TaskNotFound)),
            errors={
                keys.batch_id_of_task(task_id): str(each)
                for task_id, each in errors
                if not isinstance(each, TaskError)
            },
        )


def cancel_many(
    ledger: Ledger, task_ids: Iterable[str], *, by: str | None, reason: str, is_dry: bool = False
) -> CancelReport:
    """Cancel tasks by their ids.

    Raises:
        StoreError: if the store can't be used; some may have been cancelled by then.
    """
    ids = normalized(task_ids)
    transition = partial(transitions.cancel, reason=reason)
    change = BulkChange(ledger, transition, by, is_dry=is_dry)
    change.apply(ids)
    return CancelReport.of({task_id: change.results[task_id] for task_id in ids})


def cancel_by_type(
    ledger: Ledger, task_type: str, *, by: str | None, reason: str, is_dry: bool
) -> CancelReport:
    """Cancel all unfinished tasks of a type or name, found by the keys of the index alone.

    Raises:
        InvalidOptions: if it is no task type.
        StoreError: if the store can't be used; some may have been cancelled by then.
    """
    known_type = keys.check_task_type(task_type)
    wanted = Selection.of({"task_type": known_type})
    found = (each.entry for each in ledger.entries() if wanted.may_have(each.entry))
    transition = partial(transitions.cancel, reason=reason)
    change = BulkChange(ledger, transition, by, is_dry=is_dry, task_type=known_type)
    change.apply_to_batches({entry.batch_id: () for entry in found})
    return CancelReport.of(dict(sorted(change.results.items())))
