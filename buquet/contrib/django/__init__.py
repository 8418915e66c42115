"""Buquet in a Django site: add `buquet.contrib.django` to INSTALLED_APPS.

Functions of `django.tasks` are enqueued by `buquet.contrib.django.backend.BuquetBackend`. Others
are declared with `tasks`, and need nothing but buquet. `manage.py buquet worker` runs both.
"""

from buquet.contrib.django.on_commit import submit_on_commit
from buquet.contrib.django.site import get_queue, tasks

__all__ = ["get_queue", "submit_on_commit", "tasks"]
