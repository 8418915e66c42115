"""The worker of a site: it runs the functions of `django.tasks`, and those of `tasks`.

`buquet worker buquet.contrib.django.worker:worker` runs it in processes that `manage.py` has not
started. Django finds the site by DJANGO_SETTINGS_MODULE, as ever.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Collection, Iterator
from functools import partial
from typing import Any

import django
from attrs import evolve
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.template.autoreload import reset_loaders
from django.utils import timezone, translation
from django.utils.module_loading import autodiscover_modules

from buquet.client.queue import Queue
from buquet.contrib.django.connections import usable_connections
from buquet.contrib.django.queues import share_store
from buquet.contrib.django.site import DEFAULT, HAS_DJANGO_TASKS, get_queue, tasks
from buquet.errors import ConfigurationError
from buquet.worker import TaskContext, Worker
from buquet.worker.worker import importing


def make_worker(
    alias: str = DEFAULT, queue_names: Collection[str] | None = None, **settings: Any
) -> Worker:
    """Create a worker for this site. Django must have been set up.

    It serves all backends in `TASKS` that share the queue of the one that is named.

    Args:
        alias: which backend in `TASKS`.
        queue_names: run only the functions of `django.tasks` that were enqueued under these names.
        **settings: see `Worker`.

    Raises:
        ConfigurationError: if there is no such queue or name, if the site has no tasks, or if a
            setting is out of range.
    """
    _log_once()
    worker = _worker_of(get_queue(alias), queue_names, **settings)
    worker.settings = evolve(worker.settings, factory=partial(_set_up_worker, alias, queue_names))
    return worker


def _set_up_worker(alias: str, queue_names: Collection[str] | None) -> Worker:
    django.setup()
    return make_worker(alias, queue_names)


def _log_once() -> None:
    """Keep the records of Django from `buquet worker`, if they go to stderr by themselves."""
    if importing.get() and settings.DEBUG and not logging.root.handlers:
        logging.getLogger("django").propagate = False


def run_at_once(*, queue: Queue, **_: Any) -> None:
    """Have a new queue make its worker with its first task, if that is to run immediately."""
    if queue.immediate is None:
        return
    workers = queue.immediate.workers

    def begin() -> None:
        worker = _worker_of(queue)
        workers.remove(begin)
        worker.drain()

    workers.append(begin)


def _worker_of(queue: Queue, queue_names: Collection[str] | None = None, **settings: Any) -> Worker:
    autodiscover_modules("tasks")
    serves_all = queue_names is None and share_store(queue, tasks.queue)
    worker = Worker(queue, *([tasks] if serves_all else []), **settings)
    worker.middleware(_surround)
    if usable_connections not in queue.hooks.contexts:
        queue.hooks.contexts.append(usable_connections)
    if HAS_DJANGO_TASKS:
        from buquet.contrib.django.running import serve  # noqa: PLC0415 -- it needs them

        serve(worker, queue_names)
    if not worker.task_types:
        raise ConfigurationError(
            "This site has no tasks. Configure a BuquetBackend in TASKS, or declare functions "
            "with @tasks.task in an app's `tasks` module."
        )
    return worker


def _surround(context: TaskContext) -> Iterator[None]:  # noqa: ARG001 -- as middleware
    """Do for an attempt what Django does around a request."""
    if settings.DEBUG:
        reset_loaders()  # else a template that has changed is not read again
    # What a task activates must not reach the next one in its thread.
    with (
        translation.override(settings.LANGUAGE_CODE),
        timezone.override(None),
        usable_connections(),
    ):
        yield


def __getattr__(name: str) -> Worker:
    """Make `worker`, by what `buquet_worker` puts into the environment of its processes."""
    if name != "worker":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}", name=name)
    try:
        _ = settings.INSTALLED_APPS
    except (ImproperlyConfigured, ImportError) as error:
        raise ConfigurationError(
            f"Django could not load the settings: {str(error).rstrip('.')}. Run this in the "
            "directory that contains manage.py, with DJANGO_SETTINGS_MODULE=mysite.settings in "
            "the environment."
        ) from error
    queue_names = os.environ.get("BUQUET_QUEUE_NAMES")
    return _set_up_worker(
        os.environ.get("BUQUET_BACKEND", DEFAULT), queue_names.split(",") if queue_names else None
    )
