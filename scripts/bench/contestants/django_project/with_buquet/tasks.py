"""The task on buquet."""

from __future__ import annotations

import body

from buquet.contrib.django import tasks


@tasks.task
def work(phase: str, number: int, submitted_at: float) -> None:
    body.run(phase, number, submitted_at)


submit = work.submit
