"""The task on django-q2."""

from functools import partial

import body
from django_q.tasks import async_task


def work(phase: str, number: int, submitted_at: float) -> None:
    body.run(phase, number, submitted_at)


submit = partial(async_task, "with_q2.tasks.work")
