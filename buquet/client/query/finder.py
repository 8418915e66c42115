"""Finds tasks by the ids that callers have, which may be those of calls that aren't stored yet."""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing

from attrs import frozen

from buquet.client.intake import Intake
from buquet.client.submit.build import CancelTerms, Item
from buquet.core import id_runs, keys
from buquet.core.commit import task_in
from buquet.core.model import Task
from buquet.errors import BuquetError, InvalidOptions, StoreError, TaskNotFound, UnknownDependency
from buquet.ledger import call_ids
from buquet.ledger.ledger import Ledger


@frozen
class TaskFinder:
    """Looks in the store. After a miss, it looks in the outbox, and then in the store again."""

    _ledger: Ledger
    _intake: Intake

    def read(self, task_id: str) -> Task:
        """Return a task without its large payloads, or raise `TaskNotFound`."""
        if self._intake.has_store_stalled() and (task := self._read_unstored(task_id)):
            return task
        try:
            return self._read_stored(task_id)
        except (TaskNotFound, StoreError) as error:
            if task := self._read_unstored(task_id):
                return task
            if isinstance(error, StoreError) or not self._intake.unstored_calls():
                raise
        return self._read_stored(task_id)

    def _read_unstored(self, task_id: str) -> Task | None:
        unstored = self._intake.unstored_calls()
        return unstored.task(keys.check_task_id(task_id)) if unstored else None

    def _read_stored(self, given: str) -> Task:
        task_id = keys.check_task_id(given)
        [stored_id] = self.resolve([task_id])
        batch = self._ledger.batch(keys.batch_id_of_task(stored_id))
        return task_in(batch, given if stored_id == task_id else stored_id)

    def resolve(self, ids: Iterable[str]) -> list[str]:
        """Replace the ids of stored calls with those of their tasks."""
        return call_ids.resolve(self._ledger, ids)

    def committed_task(self, task_id: str) -> Task | None:
        """Return a task from the outbox, for a caller who is about to wait for it."""
        unstored = self._intake.unstored_calls()
        if unstored and unstored.own_submit_of(task_id):
            raise InvalidOptions(
                f"Task {task_id!r} can't start until your transaction commits. Wait for it after "
                "the transaction's block."
            )
        return unstored.task(task_id) if unstored else None

    def committed_tasks(self) -> list[Task]:
        """Return all tasks in the outbox."""
        unstored = self._intake.unstored_calls()
        return unstored.committed_tasks() if unstored else []

    def with_dry_cancels(
        self, results: Mapping[str, Task | BuquetError], terms: CancelTerms
    ) -> dict[str, Task | BuquetError]:
        """Complete a dry run's results with what a cancel would make of the tasks in the outbox."""
        completed = dict(results)
        for task_id, result in results.items():
            is_missing = isinstance(result, TaskNotFound) and keys.is_task_id(task_id)
            if is_missing and (task := self._read_unstored(task_id)):
                completed[task_id] = terms.applied_to(task, self._ledger.facts())
        return completed

    def require_no_waiting_cancel(self, tasks: Sequence[Task], advice: str) -> None:
        """Raise `InvalidOptions` if this thread's transaction will cancel one of some tasks."""
        if tasks and (transaction := self._intake.open_transaction()):
            for task in tasks:
                if transaction.cancels(task.id):
                    raise InvalidOptions(
                        f"Task {task.id!r} isn't cancelled until your transaction commits. "
                        f"{advice}, or pass at_once=True to cancel."
                    )

    def check_duplicates(self, tasks: Iterable[Task]) -> None:
        """Refuse an immediate submit that would be lost with the task that it duplicates."""
        self.require_no_waiting_cancel(
            [task for task in tasks if task.is_duplicate and not task.remembered_seconds],
            "Your submit duplicates it, and would never run. Use the task function's submit",
        )

    def checking_duplicates(self, tasks: Generator[Task]) -> Iterator[Task]:
        """Yield a stream's tasks, and apply `check_duplicates` to each."""
        with closing(tasks):  # or its threads would outlive an error
            for task in tasks:
                if task.is_duplicate:
                    self.check_duplicates([task])
                yield task

    def fetch(self, ids: Sequence[str], cancel: CancelTerms | None = None) -> list[str] | None:
        """Store those of the tasks that are in the outbox, and return all their ids in the store.

        Return None if there is no outbox. With `cancel`, the tasks are stored as cancelled.
        """
        if not (unstored := self._intake.unstored_calls()):
            return None
        unstored.forward(ids, cancel)
        stored_ids = self.resolve(ids)
        if cancel:
            self.fetch_duplicates(stored_ids)
        return stored_ids

    def fetch_duplicates(self, ids: Iterable[str]) -> None:
        """Store the outbox's calls with these tasks' keys, before a cancel frees those."""
        batch_ids = {keys.batch_id_of_task(each) for each in ids if keys.is_derived_id(each)}
        if batch_ids and (unstored := self._intake.unstored_calls()):
            unstored.forward_keys(batch_ids)

    def store_with_dependencies(
        self, store: Callable[[], list[Task]], items: Iterable[Item]
    ) -> list[Task]:
        """Call `store`. If a dependency is missing, fetch the items' dependencies and repeat it."""
        try:
            return store()
        except UnknownDependency:
            needs = " ".join({item.needs for item in items})
            if not self.fetch(list(id_runs.unpack(needs))):
                raise
        return store()
