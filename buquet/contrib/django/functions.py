"""Finds a `django.tasks` function by its stored path or by an alias."""

from __future__ import annotations

from collections.abc import Iterable

from django.core.exceptions import SuspiciousOperation
from django.utils.module_loading import import_string

from buquet.contrib.django.compat import TASK_CLASSES, Task
from buquet.contrib.django.loading import load_site
from buquet.errors import ConfigurationError

_renamed: dict[str, str] = {}
"""The paths of functions, by their aliases."""


def add_aliases(path: str, aliases: Iterable[str]) -> None:
    """Register a function's former paths. Raise if another function has one of them."""
    for alias in aliases:
        if _renamed.setdefault(alias, path) != path:
            raise ConfigurationError(
                f"Both {_renamed[alias]} and {path} have the alias {alias!r}. Remove one."
            )


def find(path: str) -> Task:
    """Import a task by its path, or else by an alias.

    Raises:
        ImportError: if there is none.
        SuspiciousOperation: if the path leads to something else.
    """
    try:
        return _import(path)
    except (ImportError, SuspiciousOperation):
        if path not in _renamed:
            load_site()  # a web process may not have imported the new name
        if path not in _renamed:
            raise
    return _import(_renamed[path])


def _import(path: str) -> Task:
    found = import_string(path)
    if not isinstance(found, TASK_CLASSES):
        raise SuspiciousOperation(f"{path!r} is not a task.")
    return found
