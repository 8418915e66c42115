"""The task on huey."""

from __future__ import annotations

import body
from huey.contrib.djhuey import db_task


@db_task()
def work(phase: str, number: int, submitted_at: float) -> None:
    body.run(phase, number, submitted_at)


submit = work
