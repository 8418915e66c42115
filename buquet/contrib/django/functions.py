"""Finds a function of `django.tasks` by the path that its tasks store, or by a former one."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

from django.core.exceptions import SuspiciousOperation
from django.utils.module_loading import autodiscover_modules, import_string

from buquet.client.typed import function
from buquet.contrib.django.compat import TASK_CLASSES, Task
from buquet.errors import ConfigurationError

_renamed: dict[str, str] = {}
"""The paths of functions, by their aliases."""


def add_aliases(path: str, aliases: Iterable[str]) -> None:
    """Let former paths lead to a function.

    Raises:
        ConfigurationError: if another function has one of them.
    """
    for alias in aliases:
        if _renamed.setdefault(alias, path) != path:
            raise ConfigurationError(
                f"Both {_renamed[alias]} and {path} have the alias {alias!r}. Remove one."
            )


def find(path: str) -> Task:
    """Import a task. One that has this path wins over one that has it as an alias.

    Raises:
        ImportError: if there is none.
        SuspiciousOperation: if the path leads to something else.
    """
    try:
        return _import(path)
    except (ImportError, SuspiciousOperation):
        if path not in _renamed:
            autodiscover_modules("tasks")  # a web process may not have imported the new name
        if path not in _renamed:
            raise
    return _import(_renamed[path])


def _import(path: str) -> Task:
    found = import_string(path)
    if not isinstance(found, TASK_CLASSES):
        raise SuspiciousOperation(f"{path!r} is not a task.")
    return found


def signature_of(task: Task, *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the parameters that callers of `enqueue` fill: all but the context."""
    signature = function.signature_of(task.func, follow_wrapped=follow_wrapped)
    parameters = list(signature.parameters.values())
    if task.takes_context and parameters[0].kind is not inspect.Parameter.VAR_POSITIONAL:
        del parameters[0]
    return signature.replace(parameters=parameters)


def arguments_of(task: Task, input: Mapping[str, Any], *, defaults: bool = True) -> dict[str, Any]:
    """Return the arguments of a stored call by name, with or without the defaults."""
    signature = signature_of(task)
    with suppress(TypeError):  # another version of the function takes them
        bound = signature.bind_partial(*input["args"], **input["kwargs"])
        if defaults:
            bound.apply_defaults()
        for each in signature.parameters.values():
            if each.kind is inspect.Parameter.VAR_KEYWORD:
                bound.arguments.update(bound.arguments.pop(each.name, {}))
        return bound.arguments
    return {**dict(zip(signature.parameters, input["args"], strict=False)), **input["kwargs"]}
