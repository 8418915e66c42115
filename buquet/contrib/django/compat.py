"""Imports Django's task API: from Django 6, or else from the package `django-tasks`.

Importing this raises `ImportError` where there is neither. A site on Django 6 may use both, as
Wagtail does. Both read `TASKS`, and a backend can't tell which one is calling, so each gets every
signal and can catch every error.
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

_PACKAGES = [name for name in ("django.tasks", "django_tasks") if find_spec(name)]


def _import_from_each_package(module: str, *names: str) -> tuple[Any, ...]:
    """Return the objects of these names from both packages. Names differ between versions."""
    modules = (f"{package}.{module}" for package in _PACKAGES)
    found = (vars(import_module(each)) for each in modules if find_spec(each))
    return tuple(dict.fromkeys(each[name] for each in found for name in names if name in each))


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
    """Send a signal of each package, by default from the class of the task's backend."""
    for signal in _SIGNALS[name]:
        signal.send(sender or type(result.task.get_backend()), task_result=result)


@contextmanager
def reraising_as(kind: type[Exception]) -> Iterator[None]:
    """Re-raise one package's error as `kind`, which the users of both packages can catch."""
    try:
        yield
    except Exception as error:
        if type(error) in kind.__bases__ and kind.__module__ == __name__:
            raise kind(*error.args) from None
        raise
