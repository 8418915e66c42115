"""The app of `postgres.load`, for any release. To submit: `python -m load_app COUNT RATE TTL`."""

import os
import random
import sys
import threading
from time import perf_counter

from buquet import Worker, connect

queue = connect()
worker = Worker(queue)
starts = os.open("starts", os.O_WRONLY | os.O_APPEND)


@worker.task("work")
def work(submitted_at: float) -> None:
    os.write(starts, f"{submitted_at} {perf_counter()}\n".encode())


def submit(count: int, rate: float, ttl: float) -> None:
    """Submit tasks one by one, at the same random intervals in every run."""
    chance = random.Random(1)
    queue.now()  # connecting would otherwise count towards the first task's latency
    for _ in range(count):
        if rate:
            threading.Event().wait(chance.expovariate(rate))
        queue.submit("work", perf_counter(), ttl=ttl or None)


if __name__ == "__main__":
    submit(int(sys.argv[1]), float(sys.argv[2]), float(sys.argv[3]))
