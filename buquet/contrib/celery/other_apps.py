"""Notices an app that `CELERY_LOADER` has moved although it only sends to another service."""

from contextlib import suppress
from typing import Any

from celery import _state, signals
from kombu.utils.url import maybe_sanitize_url
from vine import promise  # type: ignore[import-untyped]

from buquet.errors import ConfigurationError


def refuse_call_for_other_service(app: Any, name: str) -> None:
    """Refuse a call that no worker may ever run, since it belongs in another service's broker.

    Raises:
        ConfigurationError: if the loader has moved two apps with different brokers, and this one
            neither has the task nor names any modules with tasks.
    """
    if name in app.tasks or not _is_moved_by_loader(app):
        return
    url = app.conf.broker_write_url
    if not url or app._store_url() or _finds_tasks_in_workers(app):  # noqa: SLF001
        return
    for other in _state._get_active_apps().copy():  # noqa: SLF001
        if other is not app and _has_another_broker(other, url):
            raise ConfigurationError(
                f"CELERY_LOADER has moved two Celery apps to buquet, so the call of {name} would "
                f"never reach {maybe_sanitize_url(url)}. If that is another service's broker, "
                'create its app with loader="app". If buquet has replaced it, remove its URL.'
            )


def _is_moved_by_loader(app: Any) -> bool:
    return bool(getattr(app.loader, "has_moved_app", False))


def _finds_tasks_in_workers(app: Any) -> bool:
    """Return whether an app has tasks that only its workers import."""
    receivers = signals.import_modules._live_receivers(app)  # noqa: SLF001
    has_autodiscovery = any(isinstance(receiver, promise) for receiver in receivers)
    return bool(app.conf.imports or app.conf.include or has_autodiscovery)


def _has_another_broker(other: Any, url: str) -> bool:
    with suppress(Exception):  # its settings may not be ready
        other_url = other.conf.broker_write_url  # this also creates its loader
        # Celery itself makes an app named "default", if a task is used before any app exists.
        is_in_use = other_url or other.main not in (None, "default")
        return bool(hasattr(other, "_registry") and is_in_use and other_url != url)
    return False
