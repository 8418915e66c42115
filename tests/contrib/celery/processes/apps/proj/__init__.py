"""A Django project that is laid out as Celery's documentation recommends."""

from proj.celery import app as celery_app

__all__ = ["celery_app"]
