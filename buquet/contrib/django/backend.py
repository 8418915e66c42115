"""The backend for `django.tasks`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from typing import Any

from django.db import transaction

from buquet.client.submit.unique import ON_COMMIT_SCOPE
from buquet.clock import EPOCH
from buquet.contrib.django import compat
from buquet.contrib.django.compat import InvalidTask, Task, TaskResult, TaskResultDoesNotExist
from buquet.contrib.django.config import QueueConfig, describe_bad_queue_name
from buquet.contrib.django.handlers import handler_of_queue
from buquet.contrib.django.on_commit import defer_until_commit, warn_once_of_early_enqueue
from buquet.contrib.django.results import deferred_result, django_task_of, is_django_task, result_of
from buquet.contrib.django.task import EXTRA_SUBMIT_OPTIONS, BuquetTask, build_stored_call
from buquet.errors import InvalidOptions, TaskNotFound
from buquet.handlers import resolve


class BuquetBackend(QueueConfig, compat.BaseTaskBackend):  # type: ignore[misc]
    """A backend for `django.tasks` that stores tasks in a buquet queue.

    In `OPTIONS`, you can set the arguments of `buquet.connect`, such as `url`, and any default that
    a `buquet.Registry` takes, such as `max_retries`, `ttl` or `retry_on`. The defaults `queue_name`
    and `other_queues` apply only to `@tasks.task`, which uses the `default` backend. A `@task` with
    `priority=0` gets the default priority.

    Several backends can share a store and a worker. If you pass another `backend` to `using`, the
    task gets that backend's submit defaults, such as `ttl`, but not its handler defaults, such as
    `retry_on`.

    The stored input of a `@task` call holds `task` (the function's path), `args`, `kwargs` and
    `backend`. `forget_input` removes only the arguments, so `get_result` still works, with empty
    `args` and `kwargs`.

    Django's `task_enqueued` signal is sent even when a unique task is dropped as a duplicate. It
    then carries the existing task's `TaskResult`.

    If you override `enqueue` in a subclass, large commits are slower on S3 and PostgreSQL.
    `submit_on_commit` passes each Django `@task` to your method in turn, instead of storing them in
    parallel. If you install the outbox, `submit_on_commit` writes tasks straight to its table, and
    bypasses your method.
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
        """Store a task, either now or when the current transaction commits.

        If you set `ENQUEUE_ON_COMMIT` to True and call this inside `atomic` on the default
        database, it works like `submit_on_commit`. You can look up the result only after the
        commit. If the task has a key, the result's id is empty, and you can't look it up at all.

        Raises:
            InvalidTask: if this backend does not take the task.
            TypeError: if an argument can't be serialized as JSON.
            BuquetError: for the same reasons as in `Queue.submit`.
        """
        self.validate_task(task)
        task_type, input, options = build_stored_call(task, self, args, kwargs)
        queue = self.queue
        # `submit_on_commit` calls a subclass's `enqueue` after the commit, perhaps of another
        # database. If that call waited again, an unrelated rollback could lose its task.
        is_committed = options.get("idempotency_scope") == ON_COMMIT_SCOPE
        if transaction.get_connection().in_atomic_block and not is_committed:
            if self._enqueue_on_commit is True:
                call = task_type, input, options
                task_id = defer_until_commit(call, using=None, is_from_enqueue=True)
                return deferred_result(task, task_id, input)
            if not self._has_commit_setting:
                warn_once_of_early_enqueue(self.alias)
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
        if result_id == "" and self._enqueue_on_commit:
            raise TaskResultDoesNotExist(
                "This result has no id. With ENQUEUE_ON_COMMIT, that happens if you enqueue a task "
                "with a key inside a transaction. If you need its result, enqueue it afterwards."
            )
        try:
            stored = self.queue.get(result_id)
        except TaskNotFound as error:
            raise TaskResultDoesNotExist(str(error)) from error
        if not is_django_task(stored) or stored.input["backend"] != self.alias:
            raise TaskResultDoesNotExist(
                f"Task {result_id!r} was not enqueued by the backend {self.alias!r}."
            )
        return result_of(stored, django_task_of(stored))

    def _overrides_enqueue(self) -> bool:
        return type(self).enqueue is not BuquetBackend.enqueue
