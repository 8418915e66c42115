"""buquet on SQLite, as shipped: `submit` or `submit_many`, then a worker of default settings."""

import argparse
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from time import perf_counter

from buquet import Queue, Task, TaskStatus, Worker, connect


def noop(input: int) -> None:
    """Do nothing."""


def submit(queue: Queue, tasks: int, *, many: bool, threads: int) -> None:
    """Submit so many tasks."""
    if many:
        queue.submit_many([("noop", number) for number in range(tasks)])
    elif threads == 1:
        for number in range(tasks):
            queue.submit("noop", number)
    else:
        with ThreadPoolExecutor(threads) as pool:
            list(pool.map(partial(queue.submit, "noop"), range(tasks)))


def drain(queue: Queue, tasks: int, *, threads: int, isolate: bool) -> float:
    """Run a worker until it has written that all have completed; return the seconds."""
    worker = Worker(queue, threads=threads)
    worker.task("noop", isolate=isolate)(noop)
    completed = 0
    lock = threading.Lock()
    begun = perf_counter()
    ended = begun

    @worker.on_success
    def count(task: Task) -> None:
        nonlocal completed, ended
        with lock:
            completed += 1
            if completed == tasks:
                ended = perf_counter()
                worker.stop()

    worker.run()
    return ended - begun


def main() -> None:
    """Print how long it took."""
    parser = argparse.ArgumentParser()
    parser.add_argument("path")
    parser.add_argument("tasks", type=int)
    parser.add_argument("--many", action="store_true")
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--worker-threads", type=int, default=8)
    parser.add_argument("--isolate", action="store_true")
    given = parser.parse_args()
    with connect(path=given.path) as queue:
        begun = perf_counter()
        submit(queue, given.tasks, many=given.many, threads=given.threads)
        submitted = perf_counter() - begun
        drained = drain(queue, given.tasks, threads=given.worker_threads, isolate=given.isolate)
        done = sum(1 for _ in queue.list(TaskStatus.COMPLETED))
    print(json.dumps({"submit": submitted, "drain": drained, "done": done}))


if __name__ == "__main__":
    main()
