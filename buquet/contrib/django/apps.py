"""The app, which has the commands of `manage.py`."""

from __future__ import annotations

from django.apps import AppConfig
from django.core import checks

from buquet.contrib.django.checks import check_backends, check_time_zones
from buquet.contrib.django.queues import queue_opened, real_places
from buquet.contrib.django.site import HAS_DJANGO_TASKS
from buquet.contrib.django.worker import prepare_queue


class BuquetConfig(AppConfig):  # type: ignore[misc]  # Django has no types
    """Buquet as an app of a Django site."""

    name = "buquet.contrib.django"
    label = "buquet"

    def ready(self) -> None:
        """Prepare for the site's tests, and register the system checks."""
        real_places()
        checks.register(check_time_zones)
        queue_opened.connect(prepare_queue)
        if HAS_DJANGO_TASKS:
            # Django checks TASKS only in a process that has imported its tasks.
            from buquet.contrib.django import compat  # noqa: F401, PLC0415 -- it needs them
        else:
            checks.register(check_backends)
