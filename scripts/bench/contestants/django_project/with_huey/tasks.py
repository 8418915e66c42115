"""The task on huey."""

import body
from huey.contrib.djhuey import db_task


@db_task()
def work(phase: str, number: int, submitted_at: float) -> None:
    body.run(phase, number, submitted_at)


submit = work
