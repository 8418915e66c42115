"""The task on RQ. The pool imports this module for its worker class, so no fork has to."""

from typing import Any

import body
from django_rq import job
from rq import Retry, Worker


class RecoveringWorker(Worker):
    """Looks for abandoned jobs every 15 seconds, instead of every ten minutes."""

    def __init__(self, *args: Any, **options: Any) -> None:
        # An idle worker only looks when its wait for a job ends, 15 seconds before `worker_ttl`.
        super().__init__(*args, **options | {"maintenance_interval": 10, "worker_ttl": 30})


@job("default", retry=Retry(max=3))
def work(phase: str, number: int, submitted_at: float) -> None:
    body.run(phase, number, submitted_at)


submit = work.delay
