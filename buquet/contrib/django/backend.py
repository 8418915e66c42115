"""The backend for `django.tasks`."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from inspect import signature
from typing import Any

from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from buquet.client.queue import Queue, connect
from buquet.client.submit import resolve
from buquet.client.submit.options import SubmitOptions
from buquet.clock import EPOCH
from buquet.contrib.django.compat import (
    BaseTaskBackend,
    InvalidTask,
    Task,
    TaskResult,
    TaskResultDoesNotExist,
    raised_as,
    send,
)
from buquet.contrib.django.functions import find
from buquet.contrib.django.handlers import handler_of_queue
from buquet.contrib.django.queues import PREFIX, open_queue
from buquet.contrib.django.results import is_django_task, result_of, task_of
from buquet.contrib.django.task import BuquetTask, prepare, require_known, split, with_options
from buquet.core import keys
from buquet.errors import BuquetError, ConfigurationError, InvalidOptions, TaskNotFound
from buquet.store import location

STORE_OPTIONS = signature(connect).parameters.keys() - {"options"} | set(location.OPTIONS)
"""The options of `connect`."""


class BuquetBackend(BaseTaskBackend):  # type: ignore[misc]
    """Keeps the tasks of `django.tasks` in a queue of buquet.

    `OPTIONS` takes the options of `connect`, such as `url`, and those of `submit` as defaults for
    all tasks, such as `max_retries` or `ttl`.
    """

    task_class = BuquetTask
    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        names, options = params.get("QUEUES", []), params.get("OPTIONS", {})
        is_list = isinstance(names, Collection) and not isinstance(names, str)
        if not is_list or not all(isinstance(name, str) for name in names):
            place = _place(alias, "QUEUES")
            raise ImproperlyConfigured(f"{place} must be a list of names, not {names!r}.")
        if not isinstance(options, Mapping):
            raise ImproperlyConfigured(
                f"{_place(alias, 'OPTIONS')} must be a dict, not {options!r}."
            )
        super().__init__(alias, params)
        self._strays = sorted(params.keys() - {"BACKEND", "QUEUES", "OPTIONS"})
        for name in self.queues:
            with suppress(InvalidOptions):  # `check` reports it
                handler_of_queue(name)

    @property
    def queue(self) -> Queue:
        """Where the tasks are.

        Raises:
            ConfigurationError: if `OPTIONS` names no store, or has an option that does not exist.
        """
        _, store = split(self.options)
        try:
            require_known(store, STORE_OPTIONS)
        except TypeError as error:
            raise ConfigurationError(str(error)) from None
        return open_queue(store)

    @property
    def defaults(self) -> SubmitOptions:
        """The options of all tasks, unless a task has its own."""
        own, _ = split(self.options)
        return own

    def validate_task(self, task: Task) -> None:
        """Refuse a task that can't be enqueued.

        Raises:
            InvalidTask: saying why.
        """
        with raised_as(InvalidTask):
            super().validate_task(task)
        try:
            handler_of_queue(task.queue_name)
        except InvalidOptions as error:
            raise InvalidTask(_about_name(task.queue_name)) from error
        if own := split(getattr(task, "options", {}))[0]:
            try:
                resolve.terms(resolve.merged(self.defaults, own), EPOCH)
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
        task_type, input, options = prepare(task, self, args, kwargs)
        queue = self.queue
        # Receivers expect task_enqueued before task_started.
        with queue.immediate.held_back() if queue.immediate else nullcontext():
            result = result_of(queue.submit(task_type, input, **options), task)
            send("task_enqueued", result, type(self))
        return result_of(queue.get(result.id), task) if queue.immediate else result

    def get_result(self, result_id: str) -> TaskResult:
        """Read what became of a task.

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
        return result_of(stored, task_of(stored))

    def check(self, **kwargs: Any) -> Iterator[checks.CheckMessage]:
        """Check the settings, without a look at the store."""
        yield from super().check(**kwargs)
        for name in self._strays:
            text = f"{_place(self.alias, name)} has no effect. Put buquet's options in OPTIONS."
            yield checks.Warning(text, id="buquet.W001")
        try:
            resolve.terms(self.defaults, EPOCH)
            _ = self.queue
        except BuquetError as error:
            yield checks.Error(f"{_place(self.alias, 'OPTIONS')}: {error}", id="buquet.E001")
        for name in sorted(self.queues):
            try:
                keys.check_task_type(PREFIX + name)
            except InvalidOptions:
                text = f"{_place(self.alias, 'QUEUES')}: {_about_name(name)}"
                yield checks.Error(text, id="buquet.E002")


def enqueue_prepared(task_type: str, input: Mapping[str, Any], options: SubmitOptions) -> None:
    """Enqueue what `prepare` has returned, so that Django's signals and test backends see it."""
    own, others = split(options)
    task = with_options(
        find(input["task"]),
        {
            **own,
            "backend": input["backend"],
            "queue_name": task_type.removeprefix(PREFIX),
            "priority": others.get("priority", 0),
            "run_after": others.get("schedule_at"),
        },
    )
    task.get_backend().enqueue(task, input["args"], input["kwargs"])


def _place(alias: str, name: str) -> str:
    return f"TASKS[{alias!r}][{name!r}]"


def _about_name(name: str) -> str:
    return (
        f"{name!r} is not a valid queue name. Use up to 100 letters, digits, '.', '_', ':' or '-'."
    )
