"""The path that every task takes, with a producer and a worker in processes of their own."""

import argparse
import json
import logging
import resource
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from statistics import median
from typing import Any, NamedTuple
from uuid import uuid4

lazy from huey import SqliteHuey

lazy from buquet import Registry, Worker, connect

PRODUCERS = 4
LIGHT_TASKS_PER_SECOND = 30
LARGE_INPUT = [{"id": number, "name": "chair", "price": 9.5} for number in range(5000)]

starts: list[tuple[float, float, float]] = []
"""For each task: when it was submitted, when it started, and the worker's CPU time by then. All
processes of a machine share `perf_counter`."""
lock = threading.Lock()
never = threading.Event()


class Adapter(NamedTuple):
    """What is needed of a queue."""

    submit: Callable[..., Any]
    wait: Callable[[Any], object]
    work: Callable[[], object]


def handle(submitted_at: float, count: int, _input: object = None) -> int:
    """Note a start. After `count` of them, report all to the process that measures."""
    with lock:
        starts.append((submitted_at, time.perf_counter(), time.process_time()))
        if len(starts) == count:
            megabytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1000
            print(json.dumps([starts, megabytes]), flush=True)
            starts.clear()
    return 1


def open_buquet(path: str) -> Adapter:
    """Use a registry's function, and a worker with its default settings."""
    queue = connect(path if "://" in path else f"sqlite:///{path}")
    tasks = Registry()
    function = tasks.task("handle")(
        lambda submitted_at, count, input=None: handle(submitted_at, count, input)
    )
    worker = Worker(queue, tasks)
    return Adapter(function.submit, lambda task: queue.wait(task.id), worker.run)


def open_huey(path: str) -> Adapter:
    """Use huey with `synchronous=FULL`, and its default polling."""
    logging.getLogger("huey").setLevel(logging.WARNING)
    huey = SqliteHuey(filename=path, fsync=True, timeout=60)
    consumer = huey.create_consumer(workers=4, worker_type="thread", periodic=False)
    return Adapter(huey.task()(handle), lambda result: result.get(blocking=True), consumer.run)


def open_floor(path: str) -> Adapter:
    """Write one row for a submit, and two for a run, in groups of a hundred. Check nothing."""
    database = sqlite3.connect(path, timeout=60)
    database.executescript(
        "PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL;"
        "CREATE TABLE IF NOT EXISTS objects (key TEXT PRIMARY KEY, body BLOB)"
    )
    put = "INSERT OR REPLACE INTO objects VALUES (?, ?)"

    def submit(*arguments: object) -> None:
        with database:
            database.execute(
                put, (f"ready/{time.perf_counter_ns()}{uuid4()}", json.dumps(arguments))
            )

    def work() -> None:
        while True:
            rows = database.execute("SELECT * FROM objects WHERE key < 's' LIMIT 100").fetchall()
            with database:
                database.executemany(put, [(f"tasks/{key}", body) for key, body in rows])
            done = [(f"tasks/{key}", f"{body}{handle(*json.loads(body))}") for key, body in rows]
            with database:
                database.executemany(put, done)
                database.executemany("DELETE FROM objects WHERE key = ?", [row[:1] for row in rows])
            never.wait(0 if rows else 0.001)

    return Adapter(submit, lambda _: None, work)


def start(role: str, path: str) -> subprocess.Popen[str]:
    """Start this program again, as a worker or a producer."""
    command = [sys.executable, __file__, path, *sys.argv[2:], f"--role={role}"]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def seconds_each(count: int, call: Callable[[], object]) -> float:
    """Return the mean time of some calls."""
    begun = time.perf_counter()
    for _ in range(count):
        call()
    return (time.perf_counter() - begun) / count


def measure_producers(path: str, count: int) -> float:
    """Return how many tasks several processes submit per second."""
    producers = [start("producer", path) for _ in range(PRODUCERS)]
    for producer in producers:
        producer.stdout.readline()
    begun = time.perf_counter()
    for producer in producers:
        print(file=producer.stdin, flush=True)
    for producer in producers:
        producer.stdout.readline()
    seconds = time.perf_counter() - begun
    for producer in producers:
        producer.communicate()
    return PRODUCERS * count / seconds


def measure_worker(queue: Adapter, worker: subprocess.Popen[str], count: int) -> dict[str, float]:
    """Measure a worker that starts with a backlog of `count` tasks."""

    def send(number: int, pause: float = 0) -> Any:
        for left in reversed(range(number)):
            queue.submit(time.perf_counter(), number)
            if pause and left:
                never.wait(pause)
        return json.loads(worker.stdout.readline())[0]

    backlog, megabytes = json.loads(worker.stdout.readline())
    beside = send(count)
    light = send(max(count // 15, 2), 1 / LIGHT_TASKS_PER_SECOND)
    idle = send(2, count / 400)
    trips = max(count // 40, 1)
    return {
        "backlog": count / (backlog[-1][1] - backlog[0][1]),
        "beside": count / (beside[-1][1] - beside[0][0]),
        "latency": 1000 * median(started - submitted for submitted, started, _ in light),
        "light": 1000 * (light[-1][2] - light[0][2]) / (len(light) - 1),
        "idle": 1000 * (idle[1][2] - idle[0][2]) / (idle[1][1] - idle[0][1]),
        "trip": 1000
        * seconds_each(trips, lambda: queue.wait(queue.submit(time.perf_counter(), 0))),
        "memory": megabytes,
    }


def measure(open_queue: Callable[[str], Adapter], path: str, count: int) -> dict[str, float]:
    """Return all figures: times in milliseconds, and rates per second."""
    queue = open_queue(path)
    queue.submit(time.perf_counter(), count)
    figures = {
        "submit": 1000 * seconds_each(count - 1, lambda: queue.submit(time.perf_counter(), count))
    }
    with start("worker", path) as worker:
        try:
            figures |= measure_worker(queue, worker, count)
        finally:
            worker.kill()
    large_count = max(count // 100, 1)
    figures["large"] = 1000 * seconds_each(large_count, lambda: queue.submit(0, 0, LARGE_INPUT))
    return figures | {"producers": measure_producers(path, count // 2), "done": count}


def main() -> None:
    """Play one role."""
    parser = argparse.ArgumentParser()
    parser.add_argument("path")
    parser.add_argument("tasks", type=int)
    parser.add_argument("queue", choices=["buquet", "huey", "floor"])
    parser.add_argument("--tree", help="a folder with another release of buquet")
    parser.add_argument("--role", choices=["worker", "producer"])
    given = parser.parse_args()
    sys.path[:0] = filter(None, [given.tree])
    open_queue = {"buquet": open_buquet, "huey": open_huey, "floor": open_floor}[given.queue]
    if given.role is None:
        print(json.dumps(measure(open_queue, given.path, given.tasks)))
    elif given.role == "worker":
        open_queue(given.path).work()
    else:
        queue = open_queue(given.path)
        queue.submit(0, 0)
        print(flush=True)
        input()
        seconds_each(given.tasks // 2, lambda: queue.submit(0, 0))
        print(flush=True)


main()
