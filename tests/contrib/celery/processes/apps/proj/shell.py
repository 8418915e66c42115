"""What a view of the project could use. It leaves the library's tasks to autodiscovery."""

import django

from proj.celery import app

django.setup()

from shop import tasks  # noqa: E402

__all__ = ["app", "tasks"]
