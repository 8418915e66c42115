"""The task on django-tasks-db."""

from __future__ import annotations

import body
import django

if django.VERSION >= (6, 0):
    from django.tasks import task
else:
    from django_tasks import task


@task()
def work(phase: str, number: int, submitted_at: float) -> None:
    body.run(phase, number, submitted_at)


submit = work.enqueue
