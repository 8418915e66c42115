"""Gives `celery worker` a lease that a test can outlast."""

from buquet.contrib.celery import startup

worker_defaults = startup.worker_defaults
startup.worker_defaults = lambda app: worker_defaults(app) | {"lease": 5}
