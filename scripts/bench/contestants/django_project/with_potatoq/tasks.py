"""The task on potatoq."""

import body
from potatoq import shared_task


@shared_task
def work(phase: str, number: int, submitted_at: float) -> None:
    body.run(phase, number, submitted_at)


submit = work.delay
