"""The methods of `Queue` that store new tasks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Unpack

from buquet.client.hooks import Hooks
from buquet.client.immediate import Immediate
from buquet.client.intake import Intake, NewTask, Submission
from buquet.client.methods.read import ReadMethods
from buquet.client.submit import insert, resolve
from buquet.client.submit.coalesce import Coalescer
from buquet.client.submit.options import SubmitOptions
from buquet.core.model import Task, changed
from buquet.store.patience import one_operation


class SubmitMethods(ReadMethods):
    """Submits to a queue."""

    hooks: Hooks
    intake: Intake
    immediate: Immediate | None
    _coalescer: Coalescer
    _batching: set[object]
    """One mark for each reason to coalesce submits: the option, and open `batching` blocks."""

    def submit(self, task_type: str, input: Any = None, **options: Unpack[SubmitOptions]) -> Task:
        """Store a task. Once this returns, the task will not be lost.

        Args:
            task_type: decides which handler runs it.
            input: the handler's input: any JSON value.
            **options: see `SubmitOptions`.

        Raises:
            TypeError: if there is no such option.
            InvalidOptions: if an option is out of range or contradicts another.
            InvalidPayload: if the input is not JSON, or violates its schema, with the path of the
                problem.
            UniqueConflict: if the task with the same key has a different input.
            PayloadTooLarge: if the input is above 50 MiB.
            SubmitUnclear: if it is unclear whether the task is stored.
            StoreError: if the task is not stored.
        """
        with self._submitting(options, task_type) as submission:
            item = self.intake.item(
                task_type, input, self.intake.options(task_type, input, options)
            )
            if self._batching and not (item.is_unique or item.needs):
                submission.tasks = [self._coalescer.store(item)]
            else:
                submission.tasks = one_operation(insert.store)(self.ledger, [item])
        return self._run_now(submission.tasks)[0]

    @contextmanager
    def _submitting(
        self, options: SubmitOptions, task_type: str | None = None
    ) -> Iterator[Submission]:
        """Run the middleware around a submit, and then call the hooks that are due.

        A unique submit may expire the task that had its key.
        """
        with self.intake.submission(options, task_type) as submission, self.hooks.called_after():
            yield submission

    def _run_now(self, tasks: Sequence[Task]) -> Sequence[Task]:
        """Run new tasks in immediate mode, and return them with their results."""
        if self.immediate is None:
            return tasks
        self.immediate.run(tasks)
        found = [self.get(task.id) for task in tasks]
        return [
            changed(now, is_duplicate=True) if task.is_duplicate else now
            for task, now in zip(tasks, found, strict=True)
        ]

    @contextmanager
    def batching(self) -> Iterator[None]:
        """Within this block, let tasks that threads submit at the same time share writes.

        Tasks submitted while a write is in progress travel with the next one. Each submit still
        returns only once its task is stored, and a single submit never waits for others. So this
        helps if many threads submit, and changes nothing for one. `connect(..., coalesce=True)`
        makes it permanent.
        """
        mark = object()
        self._batching.add(mark)
        try:
            yield
        finally:
            self._batching.discard(mark)

    def submit_many(
        self,
        tasks: Iterable[NewTask],
        *,
        batch_size: int = insert.BATCH_SIZE,
        **options: Unpack[SubmitOptions],
    ) -> list[Task]:
        """Store many tasks, with one write per batch. All are checked before any is stored.

        Args:
            tasks: tuples of a task type, an input and, optionally, options for this task.
            batch_size: how many tasks share a write at most.
            **options: for all tasks; see `SubmitOptions`.

        Returns:
            The tasks, in the order given.

        Raises:
            SubmitManyError: if it stops halfway; it says what is stored.
            TypeError: as `submit` does.
            InvalidOptions: as `submit` does.
            InvalidPayload: as `submit` does.
        """
        resolve.check_batch_size(batch_size)
        now = self.now()
        resolve.terms(options, now)
        with self._submitting(options) as submission:
            items = list(self.intake.items(tasks, options, now))
            submission.tasks = insert.store_all(self.ledger, items, batch_size)
        return list(self._run_now(submission.tasks))

    def submit_stream(
        self,
        tasks: Iterable[NewTask],
        *,
        batch_size: int = insert.BATCH_SIZE,
        **options: Unpack[SubmitOptions],
    ) -> Iterator[Task]:
        """Store tasks as an iterable produces them, and yield each once it is stored.

        It does its work as you iterate over it, in bounded memory. If a task is refused, those
        before it are still stored and yielded, and then the error is raised.

        Raises:
            SubmitManyError: if the store fails; `stored` has the tasks that were not yielded.
            TypeError: as `submit` does, at once.
            InvalidOptions: as `submit` does.
            InvalidPayload: as `submit` does.
        """
        resolve.check_batch_size(batch_size)
        now = self.now()
        resolve.terms(options, now)
        with self.intake.submission(options):  # it ends before the first task is stored
            items = self.intake.items(tasks, options, now)
        return self._streamed(insert.store_stream(self.ledger, items, batch_size))

    def _streamed(self, tasks: Iterator[Task]) -> Iterator[Task]:
        while True:
            with self.hooks.called_after():
                task = next(tasks, None)
            if task is None:
                return
            yield from self._run_now([task])
