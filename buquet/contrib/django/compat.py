"""Imports Django's task API: from Django 6, or else from the package `django-tasks`.

Importing this raises `ImportError` where there is neither. A site on Django 6 may use both
packages, as Wagtail does. Both read `TASKS`, and a backend can't tell which one is calling it. So
buquet sends the signals of both, which each then logs, and its errors inherit from the error
classes of both.
"""

# The imports are for other modules.
# ruff: noqa: F401
# mypy: implicit-reexport

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from importlib.util import find_spec
from typing import Any

if find_spec("django.tasks"):
    from django.tasks import TaskContext, TaskResult, TaskResultStatus, task_backends
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.base import Task, TaskError
    from django.tasks.signals import task_enqueued, task_finished, task_started
    from django.utils.json import normalize_json
else:
    import django_tasks.checks  # so that TASKS is checked without its app, too
    from django_tasks import TaskContext, TaskResult, TaskResultStatus, task_backends
    from django_tasks.backends.base import BaseTaskBackend
    from django_tasks.base import Task, TaskError
    from django_tasks.signals import task_enqueued, task_finished, task_started
    from django_tasks.utils import normalize_json

_INSTALLED_TASK_PACKAGES = [name for name in ("django.tasks", "django_tasks") if find_spec(name)]


def _import_from_each_package(module: str, *names: str) -> tuple[Any, ...]:
    """Import `names` from a module of `django.tasks` and of `django_tasks`, where installed.

    Missing names are skipped, since names differ between versions.
    """
    found = []
    for package in _INSTALLED_TASK_PACKAGES:
        path = f"{package}.{module}"
        if find_spec(path):
            members = vars(import_module(path))
            found += [members[name] for name in names if name in members]
    return tuple(dict.fromkeys(found))


def _combined_error_class(*names: str) -> Any:
    kinds = _import_from_each_package("exceptions", *names)
    return kinds[0] if len(kinds) == 1 else type(names[0], kinds, {"__module__": __name__})


TASK_CLASSES = _import_from_each_package("base", "Task")
InvalidTask = _combined_error_class("InvalidTask", "InvalidTaskError")
TaskResultDoesNotExist = _combined_error_class("TaskResultDoesNotExist")
TaskResultMismatch = _combined_error_class("TaskResultMismatch")

_SIGNALS = {
    name: _import_from_each_package("signals", name)
    for name in ("task_enqueued", "task_started", "task_finished")
}


def send_signal(name: str, result: TaskResult, sender: type | None = None) -> None:
    """Send the named signal of both `django.tasks` and `django_tasks`, where installed.

    The default sender is the class of the task's backend.
    """
    for signal in _SIGNALS[name]:
        signal.send(sender or type(result.task.get_backend()), task_result=result)


@contextmanager
def reraising_as(kind: type[Exception]) -> Iterator[None]:
    """Re-raise an error of `django.tasks` or `django_tasks` as the class `kind`.

    `kind` inherits from that error class of both packages, so the users of either can catch it.
    """
    try:
        yield
    except Exception as error:
        if type(error) in kind.__bases__ and kind.__module__ == __name__:
            raise kind(*error.args) from None
        raise
