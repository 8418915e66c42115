"""Replays tasks in dependency order, and optionally replays their dependents too."""

from collections.abc import Container, Sequence

from attrs import define, evolve

from buquet.client.change.update import (
    BulkChange,
    ChangeReport,
    dependency_levels,
    packed_dependencies,
)
from buquet.client.submit import marks
from buquet.core import id_runs, keys, transitions
from buquet.core.dependencies import has_failed, tasks_in
from buquet.core.model import Batch, Task, TaskStatus, changed
from buquet.core.transitions import Facts, Transition
from buquet.errors import BuquetError, CannotReplay, StoreError, UnknownDependency
from buquet.ledger.ledger import Ledger


@define
class Replay(BulkChange):
    """A bulk change that makes failed or cancelled tasks pending again.

    It refuses a task if another task with its unique key is unfinished, or if one of its
    dependencies is gone or would cancel it again.
    """

    already_replayed: Container[str] = ()
    """The ids of the tasks that this call has replayed so far. A dry run stores nothing, so it
    needs them to know which dependencies would be pending again."""

    def apply_and_report(self, ids: Sequence[str]) -> ChangeReport:
        """Replay tasks, and report the results.

        A task that is refused is tried again after its dependencies have been replayed.
        """
        needs: dict[str, str] = {}

        def replay(task: Task, facts: Facts) -> Task:
            new = self.transition(task, facts)
            if task.has_dependencies:
                needs[task.id] = packed_dependencies(task)
            return new

        results = last = evolve(self, transition=replay).try_apply(ids)
        refused = {
            key: needs[key]
            for key in ids
            if key in needs and isinstance(results[key], CannotReplay)
        }
        already_replayed: set[str] = set()
        for level in dependency_levels(refused):
            already_replayed.update(key for key, each in last.items() if isinstance(each, Task))
            if not already_replayed or any(isinstance(each, StoreError) for each in last.values()):
                break
            last = evolve(self, already_replayed=already_replayed).try_apply(level)
            results |= last
        return ChangeReport.of(ids, results)

    def _make_batch_transition(self, batch: Batch, /) -> Transition:
        secured: set[object] = set()  # the tasks of a batch usually share their dependencies
        has_unfinished = bool(batch.unfinished)

        def replay(task: Task, facts: Facts) -> Task:
            nonlocal has_unfinished
            new = self.transition(task, facts)
            if new.status.is_final or not task.status.is_final:
                return new
            if has_unfinished and keys.is_derived_id(batch.id):
                raise CannotReplay(task.id, task.status, "Another task with its key is unfinished.")
            if new.is_waiting:
                terms = (task.needs, task.on_dependency_failure)
                if terms not in secured:
                    mark_dependencies_again(
                        self.ledger,
                        task,
                        is_dry=self.is_dry,
                        already_replayed=self.already_replayed,
                    )
                    secured.add(terms)
            has_unfinished = True
            return new

        return replay


def replay_with_dependents(change: Replay, ids: Sequence[str]) -> ChangeReport:
    """Replay tasks, and then their dependents, level by level.

    It continues past tasks that need no replay, so a second call finishes an interrupted one. The
    errors include dependents that stay cancelled.
    """
    first = change.apply_and_report(ids)
    already_replayed = {task.id: task for task in first.changed}
    errors: dict[str, BuquetError] = dict(first.errors)

    def revive(task: Task, facts: Facts) -> Task:
        if _was_cancelled_by_dependency(task):
            return change.transition(task, facts)
        # Rewrite a waiting task even though it is unchanged. A concurrent check may have seen the
        # failed dependency and be about to cancel the task, and this makes its write fail.
        return changed(task) if task.is_waiting else task

    level = list(filter(keys.is_task_id, ids))
    passed = set(ids)
    while level:
        found = {task.id: task for task in change.ledger.dependencies.on(level)}
        chosen = [
            key
            for key, task in found.items()
            if task.is_waiting or _was_cancelled_by_dependency(task)
        ]
        revival = evolve(change, transition=revive, already_replayed=already_replayed)
        report = ChangeReport.of(chosen, revival.try_apply(chosen))
        new = {
            task.id: task
            for task in report.changed
            if task.history[-1].event == "replayed" and task.version > found[task.id].version
        }
        # A cascade that is still spreading may cancel a task again, so its last result counts.
        again = set(new)
        if change.is_dry:
            again -= already_replayed.keys()
        level = [key for key in found if key not in passed or key in again]
        passed |= found.keys()
        already_replayed |= new
        for key in report.errors:
            already_replayed.pop(key, None)
        errors |= report.errors
    resumed = {
        key
        for key, error in first.errors.items()
        if isinstance(error, CannotReplay) and error.status in ("pending", "running", "completed")
    }
    done = set(already_replayed)
    if len(already_replayed) > len(first.changed):
        done |= resumed
    left = {key: error for key, error in errors.items() if key not in done}
    return ChangeReport(changed=tuple(already_replayed.values()), errors=left)


def _was_cancelled_by_dependency(task: Task) -> bool:
    if task.status is not TaskStatus.CANCELLED or not task.history:
        return False
    return transitions.DEPENDENCY_ID_KEY in task.history[-1].details


def mark_dependencies_again(
    ledger: Ledger, task: Task, *, is_dry: bool, already_replayed: Container[str]
) -> None:
    """Check an ended task's dependencies, and mark them again so that prune keeps them.

    A dry run only checks them, and treats those in `already_replayed` as pending.

    Raises:
        CannotReplay: if a dependency is gone, or would end the task again at once.
    """
    runs = id_runs.by_batch(ledger.dependencies.needs(task))
    for batch_id, own in runs.items():
        batch = ledger.batch(batch_id)
        # After a prune, another unique task may have the same id. It has no mark.
        is_same = batch and any(mark.batch_id == task.batch_id for mark in batch.marks)
        for task_id, dependency in tasks_in(batch if is_same else None, own).items():
            if dependency is None:
                raise _deleted_dependency_error(task, task_id)
            is_failed = has_failed(dependency) and not (is_dry and task_id in already_replayed)
            if is_failed and task.on_dependency_failure != "run":
                can_replay = dependency.status in ("failed", "cancelled")
                advice = "Replay that one with its dependents." if can_replay else "Resubmit both."
                reason = f"Its dependency {task_id} is {dependency.status}. {advice}"
                raise CannotReplay(task.id, task.status, reason)
    if is_dry:
        return
    # Don't mark dependencies in the task's own batch. That batch is about to be written, and
    # writing a mark first would make that write lose its race.
    others = " ".join(own for batch_id, own in runs.items() if batch_id != task.batch_id)
    try:
        marks.mark(ledger, [(task.batch_id, others)])
    except UnknownDependency as error:
        raise _deleted_dependency_error(task, error.task_id) from None


def _deleted_dependency_error(task: Task, dependency_id: str) -> CannotReplay:
    reason = f"Its dependency {dependency_id} was deleted. Resubmit it with other dependencies."
    return CannotReplay(task.id, task.status, reason)
