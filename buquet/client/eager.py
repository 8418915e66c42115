"""Eager mode: immediate mode without delays, in which a submit raises what its task fails with."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence

from buquet.client.hooks import current_task
from buquet.client.immediate import Immediate
from buquet.core.batch import Commit
from buquet.core.model import Task, TaskStatus
from buquet.errors import TaskFailed

MOST_REPEATS = 1000
"""How often one submit lets a task be put off, or functions submit themselves."""


class Eager(Immediate):
    """Runs what a submit leads to, whenever it is due.

    Args:
        change: `Queue.change_many`.
    """

    def __init__(self, change: Callable[..., object]) -> None:
        super().__init__()
        self._change = change
        self._submit = _Submit()

    def run(self, submitted: Sequence[Task] = ()) -> None:
        """Run these tasks, and those that they submit.

        Raises:
            BaseException: the last one of the first task that has failed.
            RecursionError: if the tasks would never end.
        """
        submit, parent = self._submit, current_task.get()
        # Hooks have no current task. Whatever they submit may lead back to them.
        is_hook = parent is None and submit.has_begun
        callers = submit.callers.get(parent.id if parent else "", frozenset())
        for task in submitted:
            submit.callers[task.id] = callers | {task.name}
            submit.repeats += is_hook or task.name in callers
            submit.later[task.id] = task
            if submit.repeats > MOST_REPEATS:
                self._stop(task)
        super().run()

    def observe(self, commit: Commit) -> None:
        """Note the tasks that this thread puts off, and why others fail."""
        submit = self._submit
        for task, revision in commit.revisions if submit.has_begun else ():
            error = commit.errors.get(task.id)
            if task.status.is_final:
                submit.later.pop(task.id, None)
                if error and error.is_failure:
                    submit.errors.append(error.exception)
                elif revision.event == "failed":
                    submit.errors.append(TaskFailed(task.id, task.last_error or ""))
            elif task.id in submit.callers and revision.event != "brought forward":
                submit.later[task.id] = task

    def _drain(self) -> None:
        submit = self._submit
        submit.has_begun = True
        try:
            super()._drain()
            while self._bring_forward():
                self._here.has_more = True
                super()._drain()
            if submit.errors:
                raise submit.errors[0]
        finally:
            submit.clear()

    def _bring_forward(self) -> bool:
        """Make the tasks due that are for later. Return whether there were any."""
        later, self._submit.later = self._submit.later.values(), {}
        pending = (task for task in later if task.status is TaskStatus.PENDING)
        waiting = [task for task in pending if task.available_at > task.updated_at]
        for task in sorted(waiting, key=lambda each: each.available_at):
            if task.retry_count + task.reschedule_count > MOST_REPEATS:
                self._stop(task)
            else:
                self._change("run_now", [task.id])
        return bool(waiting)

    def _stop(self, task: Task) -> None:
        self._change("cancel", [task.id], reason="it repeats for ever in eager mode")
        error = RecursionError(
            f"{task.name} was submitted or put off more than {MOST_REPEATS:,} times within one "
            "eager submit, and was cancelled. Give it an end, or test it with immediate=True."
        )
        self._submit.errors.insert(0, error)


class _Submit(threading.local):
    """Per thread: what its outermost submit has led to."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        self.has_begun = False
        self.callers: dict[str, frozenset[str]] = {}
        """By task id: its name, and those of the tasks that led to it."""
        self.repeats = 0
        self.later: dict[str, Task] = {}
        self.errors: list[BaseException] = []
