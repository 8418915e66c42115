"""The task on django-tasks-db."""

import body
from django.tasks import task


@task()
def work(phase: str, number: int, submitted_at: float) -> None:
    body.run(phase, number, submitted_at)


submit = work.enqueue
