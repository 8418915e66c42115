"""Moves an unchanged app to buquet."""

from collections.abc import Callable
from functools import cache
from typing import Any

import celery
import celery.app.control
from celery.loaders.app import AppLoader

from buquet.contrib.celery import control
from buquet.contrib.celery.app import Celery


class Loader(AppLoader):  # type: ignore[misc]  # Celery has no types
    """Runs an unchanged app on buquet. Set `CELERY_LOADER=buquet.contrib.celery:Loader`."""

    has_moved_app = False

    def __init__(self, app: Any, **options: Any) -> None:
        super().__init__(app, **options)
        if isinstance(app, Celery):
            return
        # Celery creates the loader before it reads any setting, so the app has no broker yet.
        kind = type(app)
        app.__class__ = Celery if kind is celery.Celery else type(kind.__name__, (kind, Celery), {})
        app._adopt()  # noqa: SLF001
        self.has_moved_app = True
        _redirect_remote_commands()


@cache
def _redirect_remote_commands() -> None:
    """Patch Celery's own class, since `app.control` may be what creates the loader."""
    original: Callable[..., Any] = celery.app.control.Control.broadcast

    def broadcast(self: Any, *arguments: Any, **options: Any) -> Any:
        method = control.Control.broadcast if isinstance(self.app, Celery) else original
        return method(self, *arguments, **options)

    celery.app.control.Control.broadcast = broadcast
