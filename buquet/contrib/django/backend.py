"""The backend for `django.tasks`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from typing import Any

from buquet.clock import EPOCH
from buquet.contrib.django import compat
from buquet.contrib.django.compat import InvalidTask, Task, TaskResult, TaskResultDoesNotExist
from buquet.contrib.django.config import QueueConfig, describe_bad_queue_name
from buquet.contrib.django.handlers import handler_of_queue
from buquet.contrib.django.results import django_task_of, find_task, is_django_task, result_of
from buquet.contrib.django.task import (
    EXTRA_SUBMIT_OPTIONS,
    BuquetTask,
    build_stored_call,
    with_options,
)
from buquet.core.calls import DJANGO_PREFIX
from buquet.errors import InvalidOptions, TaskNotFound
from buquet.handlers import resolve
from buquet.handlers.options import SubmitOptions


class BuquetBackend(QueueConfig, compat.BaseTaskBackend):  # type: ignore[misc]
    """Keeps the tasks of `django.tasks` in a queue of buquet.

    `OPTIONS` takes the options of `connect`, such as `url`, and the defaults that a `Registry`
    takes, such as `max_retries`, `ttl` or `retry_on`. Of these, `queue_name` and `other_queues`
    apply only to `@tasks.task`, which uses the backend `default`. A `@task` with `priority=0`
    takes the default priority.

    Several backends can share a store and a worker. Passing another `backend` to `using` changes
    the defaults of the submit, such as `ttl`, but not those of the handler, such as `retry_on`.
    """

    task_class = BuquetTask
    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        QueueConfig.__init__(self, alias, params)
        compat.BaseTaskBackend.__init__(self, alias, params)
        for name in self.queues:
            with suppress(InvalidOptions):  # `check` reports it
                handler_of_queue(name)

    def validate_task(self, task: Task) -> None:
        """Raise `InvalidTask` if a task can't be enqueued."""
        with compat.reraising_as(InvalidTask):
            super().validate_task(task)
        try:
            handler_of_queue(task.queue_name)
        except InvalidOptions as error:
            raise InvalidTask(describe_bad_queue_name(task.queue_name)) from error
        if own := resolve.split(getattr(task, "options", {}), EXTRA_SUBMIT_OPTIONS)[0]:
            try:
                resolve.check_terms(resolve.merged(self.defaults, own), EPOCH)
            except InvalidOptions as error:
                raise InvalidTask(str(error)) from error

    def enqueue(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult:
        """Store a task. It is not part of a transaction: see `transaction.on_commit`.

        Raises:
            InvalidTask: if this backend does not take the task.
            TypeError: if an argument is not JSON.
            BuquetError: as `Queue.submit` does.
        """
        self.validate_task(task)
        task_type, input, options = build_stored_call(task, self, args, kwargs)
        queue = self.queue
        # Receivers expect task_enqueued before task_started.
        with queue.immediate.deferring_runs() if queue.immediate else nullcontext():
            result = result_of(queue.submit(task_type, input, **options), task)
            compat.send_signal("task_enqueued", result, type(self))
        return result_of(queue.get(result.id), task) if queue.immediate else result

    def get_result(self, result_id: str) -> TaskResult:
        """Return the current result of a task.

        Raises:
            TaskResultDoesNotExist: if no task with this id was enqueued by this backend.
            StoreError: if the store can't be reached.
        """
        try:
            stored = self.queue.get(result_id)
        except TaskNotFound as error:
            raise TaskResultDoesNotExist(str(error)) from error
        if not is_django_task(stored) or stored.input["backend"] != self.alias:
            raise TaskResultDoesNotExist(
                f"Task {result_id!r} was not enqueued by the backend {self.alias!r}."
            )
        return result_of(stored, django_task_of(stored))


def enqueue_through_backend(
    task_type: str, input: Mapping[str, Any], options: SubmitOptions
) -> None:
    """Enqueue the result of `prepare` by calling `enqueue` on the task's backend.

    This is for a backend that is not buquet's, or that overrides `enqueue`.
    """
    own, others = resolve.split(options, EXTRA_SUBMIT_OPTIONS)
    task = with_options(
        find_task(input["task"]),
        {
            **own,
            "backend": input["backend"],
            "queue_name": task_type.removeprefix(DJANGO_PREFIX),
            "priority": others.get("priority", 0),
            "run_after": others.get("schedule_at"),
        },
    )
    task.get_backend().enqueue(task, input["args"], input["kwargs"])
