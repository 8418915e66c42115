"""What a site's code uses: its queue, task functions, and submits on commit."""

from __future__ import annotations

from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING
from uuid import uuid4

from attrs import evolve
from django.conf import settings
from django.db import transaction

from buquet.client.intake import NewTask
from buquet.client.queue import Queue
from buquet.client.registry import Registry
from buquet.client.schedule_sync import Declaration
from buquet.client.submit import resolve, unique
from buquet.client.submit.options import SubmitOptions
from buquet.clock import EPOCH
from buquet.contrib.django.queues import open_queue, redirect, share_store
from buquet.core import keys, payload
from buquet.errors import ConfigurationError, InvalidOptions

if TYPE_CHECKING:
    from buquet.contrib.django.backend import BuquetBackend

DEFAULT = "default"
"""The backend in `TASKS` that is meant unless another is named."""

HAS_DJANGO_TASKS = any(map(find_spec, ("django.tasks", "django_tasks")))
"""Whether this is Django 6, or the package `django-tasks` is installed."""


def get_queue(alias: str = DEFAULT) -> Queue:
    """Return a queue of this site, to look at its tasks or to change them.

    Args:
        alias: the backend in `TASKS` whose queue is meant. If the default one is none of buquet's,
            it is the first that is. Without any, the queue is where BUQUET_URL says, or else in the
            file `queue.db` in `BASE_DIR`.

    Raises:
        ConfigurationError: if there is no such queue, or its settings are wrong.
    """
    backends = _backends()
    if alias in backends:
        return backends[alias].queue
    if alias != DEFAULT:
        there = ", ".join(backends) or "none"
        raise ConfigurationError(
            f"TASKS[{alias!r}] is not a BuquetBackend. Configured buquet backends: {there}."
        )
    return next(iter(backends.values())).queue if backends else open_queue({})


def get_queues() -> dict[str, Queue]:
    """Return the queues in `TASKS`, each by its first alias; the default queue if there are none.

    Raises:
        ConfigurationError: if the settings of one are wrong.
    """
    found: dict[str, Queue] = {}
    for alias, backend in _backends().items():
        if not any(share_store(backend.queue, queue) for queue in found.values()):
            found[alias] = backend.queue
    return found or {DEFAULT: get_queue()}


def _backends() -> dict[str, BuquetBackend]:
    """Return the backends in `TASKS` that are buquet's, by alias."""
    if not HAS_DJANGO_TASKS:
        return {}
    from buquet.contrib.django.backend import BuquetBackend  # noqa: PLC0415 -- it needs them
    from buquet.contrib.django.compat import task_backends  # noqa: PLC0415

    return {each.alias: each for each in task_backends.all() if isinstance(each, BuquetBackend)}


class SiteRegistry(Registry):
    """The task functions of a site. They are submitted to its default queue."""

    def declaration(self) -> Declaration:
        """Return its schedules. Every site has this registry, so the settings identify it."""
        owner, schedules = super().declaration()
        name = self.name or f"django:{settings.SETTINGS_MODULE}"
        return evolve(owner, name=name, folder=str(getattr(settings, "BASE_DIR", ""))), schedules

    @property
    def queue(self) -> Queue:
        """The default queue of the site.

        Raises:
            ConfigurationError: if its settings are wrong.
        """
        queue = get_queue()
        if queue is not self._queue:
            super().bind(queue)
        return queue

    def bind(self, queue: Queue, *, unless_bound: bool = False) -> None:
        """Send all tasks of the site to a queue. In a test, this lasts until the test ends.

        Args:
            queue: the queue.
            unless_bound: only tell it the tasks' defaults and schemas.
        """
        super().bind(queue)
        if not unless_bound:
            redirect.bind(queue)


tasks = SiteRegistry()
"""Declares functions as tasks: `@tasks.task`. Do so in the module `tasks` of an app, where
`buquet_worker` looks for them."""


def submit_on_commit(task: NewTask, *, using: str | None = None) -> str:
    """Submit a task once the transaction is committed, or at once if there is none.

    It is checked now, and its delay and deadline count from the commit. If the store can't be
    reached then, the error is raised where the transaction ends, and its data are saved.

    Args:
        task: what to submit: `send_welcome.prepare(user_id=12)`, or a task type, an input and
            perhaps options.
        using: the database whose transaction is meant; the default one unless given.

    Returns:
        The id that the task will have.

    Raises:
        TypeError: if this is no such tuple.
        InvalidOptions: if an option is not valid, or the task has a key of its own: then its id is
            not known before.
        InvalidPayload: if the input is not JSON, or against its schema.
    """
    if not isinstance(task, tuple):
        raise TypeError(
            f"submit_on_commit takes what prepare returns, not {task!r}. "
            "Write submit_on_commit(send_welcome.prepare(user_id=12))."
        )
    queue = tasks.queue
    task_type, input, *rest = task
    options = queue.intake.options(task_type, rest[0] if rest else SubmitOptions())
    item = queue.intake.item(task_type, input, options)
    resolve.terms(options, EPOCH)
    if item.is_unique:
        raise InvalidOptions(
            "The id of a task with a unique or idempotency key is not known until it is stored. "
            "Submit this one in transaction.on_commit(…)."
        )
    # The key decides the id, and no other task has it.
    options = resolve.merged(options, {"unique": uuid4().hex})
    store = partial(queue.submit, task_type, payload.copy(input), **options)
    transaction.on_commit(store, using=using)
    return keys.task_id(unique.key_of(evolve(item, options=options)).batch_id, 0)
