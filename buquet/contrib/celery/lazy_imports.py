"""Runs the lazy imports that declare tasks: those of an app, and Celery's own."""

from typing import Any

from celery import _state
from celery.utils.imports import cwd_in_path

from buquet.worker.execute.lazy_imports import import_app_modules


def import_lazy_modules(app: Any) -> None:
    """Import the app's lazily imported modules, which may declare tasks and beat entries."""
    with cwd_in_path():  # Celery searches the current folder only while it imports
        import_app_modules([str(app.main).partition(".")[0], *app.loader.task_modules])


def require_builtin_tasks(app: Any) -> None:
    """Declare Celery's own tasks, such as a chord's join, if its import of them was lazy."""
    earlier = _state._on_app_finalizers.copy()  # noqa: SLF001
    import celery.app.builtins  # noqa: F401, PLC0415 -- a lazy import would never run

    if app.finalized:
        for declare in _state._on_app_finalizers - earlier:  # noqa: SLF001
            declare(app)
