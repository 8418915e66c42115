"""Recognizes the tasks that `django.tasks` submits. The core needs nothing else of Django."""

from __future__ import annotations

from typing import Any

DJANGO_PREFIX = "django:"
"""The prefix of the task types of `django.tasks`. All functions of a Django queue share a type."""


def django_function_of(task_type: str, input: Any) -> str:
    """Return the path of the Django function that an input calls; empty for other tasks."""
    is_django = task_type.startswith(DJANGO_PREFIX) and isinstance(input, dict)
    path = input.get("task") if is_django else ""
    return path if isinstance(path, str) and len(path) <= 500 and path.isprintable() else ""


def kind_of(task_type: str, function: str) -> str:
    """Return the string that selects a handler: the task type, and any Django function."""
    return f"{task_type} {function}" if function else task_type


def is_django_call(task_type: object, input: object) -> bool:
    """Return whether a task type and input have the form that `django.tasks` submits."""
    has_form = isinstance(input, dict) and input.keys() == {"task", "backend", "args", "kwargs"}
    return has_form and str(task_type).startswith(DJANGO_PREFIX)
