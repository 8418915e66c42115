"""Celery's task, unchanged, on buquet."""

from importlib import import_module

import celery

from buquet.contrib.celery import Celery

# A real project changes its import instead. This way, both rows are sure to run the same code.
celery.Celery = Celery
original = import_module("with_celery.tasks")

app = original.app
submit = original.submit
