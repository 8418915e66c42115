"""rq on Redis: in burst mode, a `SimpleWorker`, or the default one that forks for each job."""

import argparse
import json
import os
from importlib import import_module
from time import perf_counter

from redis import Redis
from rq import Queue, SimpleWorker, Worker


def noop(number: int) -> None:
    """Do nothing."""


def main() -> None:
    """Print how long it took."""
    parser = argparse.ArgumentParser()
    parser.add_argument("path")
    parser.add_argument("tasks", type=int)
    parser.add_argument("--socket", required=True)
    parser.add_argument("--fork", action="store_true")
    given = parser.parse_args()
    redis = Redis(unix_socket_path=given.socket)
    redis.flushall()
    queue = Queue(connection=redis)

    begun = perf_counter()
    for number in range(given.tasks):
        queue.enqueue("run_rq.noop", number, result_ttl=0)
    submitted = perf_counter() - begun

    class TimedWorker(Worker if given.fork else SimpleWorker):
        def teardown(self) -> None:
            """Report and exit: RQ's own teardown can wait a minute for its subscriber thread."""
            drained = perf_counter() - begun
            self.refresh()
            times = {"submit": submitted, "drain": drained, "done": self.successful_job_count}
            print(json.dumps(times), flush=True)
            os._exit(0)

    import_module("run_rq")  # or each fork would have to
    worker = TimedWorker([queue], connection=redis)
    begun = perf_counter()
    worker.work(burst=True, logging_level="WARNING")


if __name__ == "__main__":
    main()
