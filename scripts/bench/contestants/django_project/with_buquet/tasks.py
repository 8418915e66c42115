"""The task on buquet."""

import body

from buquet.contrib.django import tasks


@tasks.task
def work(phase: str, number: int, submitted_at: float) -> None:
    body.run(phase, number, submitted_at)


submit = work.submit
