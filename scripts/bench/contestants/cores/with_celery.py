"""The task on Celery, with the acknowledgements and prefetching of the `django` group."""

import os

import body
from celery import Celery

app = Celery("bench", broker=f"redis+socket://{os.environ['BENCH_REDIS_SOCKET']}")
app.conf.task_acks_late = True
app.conf.worker_prefetch_multiplier = 64


@app.task
def work(number: int) -> None:
    body.run(number)


submit = work.delay
