"""Lets commands submit a function of `django.tasks` under the name that lists show."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial

from django.core.exceptions import SuspiciousOperation

from buquet.cli.session import Call
from buquet.contrib.django.compat import Task
from buquet.contrib.django.functions import find
from buquet.contrib.django.parameters import signature_of_task
from buquet.contrib.django.queues import share_store
from buquet.contrib.django.site import get_queue
from buquet.contrib.django.task import call_of
from buquet.errors import InvalidOptions


def translator(backend: str) -> Callable[[Call], Call]:
    """Return `Site.stored_call` for one command. It caches imports, since a file repeats types."""
    return partial(_stored_call, backend=backend, function_at=cache(_function_at))


def _function_at(path: str) -> Task | None:
    try:
        return find(path) if all(map(str.isidentifier, path.split("."))) else None
    except (ImportError, SuspiciousOperation):
        return None  # an ordinary task type


def _stored_call(call: Call, backend: str, function_at: Callable[[str], Task | None]) -> Call:
    """Convert the path and arguments of a `django.tasks` function to the form `enqueue` stores."""
    path, given, options = call
    if (task := function_at(str(path))) is None:
        return call
    if not share_store(get_queue(task.backend), get_queue(backend)):
        raise InvalidOptions(f"{path} uses another store. Pass --backend {task.backend}.")
    arguments = {} if given is None else given
    if not isinstance(arguments, dict):
        raise InvalidOptions(f"The input of {path} must be a JSON object with its arguments.")
    try:
        signature_of_task(task).bind(**arguments)
    except TypeError as error:
        raise InvalidOptions(f"The input does not fit {path}: {error}.") from None
    task_type, input, _ = call_of(task, task.get_backend(), (), arguments)
    return task_type, input, options
