"""huey on SQLite: `SqliteHuey`, and a consumer with worker threads."""

import argparse
import json
import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from time import perf_counter, process_time

from huey import SqliteHuey
from huey.signals import SIGNAL_EXPIRED


def arguments() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser()
    parser.add_argument("path")
    parser.add_argument("tasks", type=int)
    parser.add_argument("--workers", type=int, required=True)
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--expired", action="store_true", help="submit tasks that are overdue")
    return parser.parse_args()


def main() -> None:
    """Print how long it took."""
    given = arguments()
    logging.getLogger("huey").setLevel(logging.WARNING)
    huey = SqliteHuey(filename=given.path, fsync=True)
    done = 0
    lock = threading.Lock()
    all_done = threading.Event()
    ended = 0.0

    @huey.task(expires=datetime(2000, 1, 1, tzinfo=UTC) if given.expired else None)
    def noop(number: int) -> None:
        nonlocal done, ended
        with lock:
            done += 1
            if done == given.tasks:
                ended = perf_counter()
                all_done.set()

    if given.expired:  # count each discarded task as done
        huey.signal(SIGNAL_EXPIRED)(lambda _signal, _task: noop.call_local(0))

    begun = perf_counter()
    if given.threads == 1:
        for number in range(given.tasks):
            noop(number)
    else:
        with ThreadPoolExecutor(given.threads) as pool:
            list(pool.map(noop, range(given.tasks)))
    submitted = perf_counter() - begun

    consumer = huey.create_consumer(workers=given.workers, worker_type="thread", periodic=False)
    begun = perf_counter()
    cpu_before = process_time()
    consumer.start()
    if not all_done.wait(600):
        raise TimeoutError(f"{done} of {given.tasks} tasks were done.")
    cpu = process_time() - cpu_before
    consumer.stop(graceful=True)
    print(json.dumps({"submit": submitted, "drain": ended - begun, "drain_cpu": cpu, "done": done}))


main()
