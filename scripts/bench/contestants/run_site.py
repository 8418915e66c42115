"""A site on one SQLite file, with buquet or huey: four web processes and their workers."""

import argparse
import json
import logging
import multiprocessing
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import date
from math import ceil
from pathlib import Path
from random import Random
from statistics import median
from time import perf_counter, process_time, thread_time
from typing import Any, Self

from pydantic import BaseModel

WEB_PROCESSES = 4
WORKERS = 2
STEADY_TASKS_A_SECOND = 30
PATIENCE_SECONDS = 120
TEXT = "x" * 1000

WARM_UP = -1
"""The number of a task that isn't measured."""

BUSY_TASK_SECONDS = 0.04
"""The CPU time of a CPU-bound task. Two workers finish at most 50 per second, while 30 arrive."""

SPARE_BACKLOG = 150
"""The workers start on the backlog before the first submit, and could otherwise finish it."""

forks = multiprocessing.get_context("fork")
pause = threading.Event().wait


@dataclass
class Line:
    """A line of an order."""

    sku: str
    name: str
    price: float
    gift: bool = False


@dataclass
class Order:
    """An argument that is 1 kB as JSON."""

    day: date
    lines: list[Line]


class LineModel(BaseModel):
    """`Line` as a model."""

    sku: str
    name: str
    price: float
    gift: bool = False


class OrderModel(BaseModel):
    """`Order` as a model."""

    day: date
    lines: list[LineModel]


def order_of(order: Any, line: Any) -> Any:
    """Return an order of these classes."""
    lines = [line(sku=f"SKU-{n:05}", name="A thing that people want", price=9.5) for n in range(12)]
    return order(day=date(2030, 5, 6), lines=lines)


def take_string(value: str) -> None:
    """Do nothing."""


def take_dataclass(value: Order) -> None:
    """Do nothing."""


def take_model(value: OrderModel) -> None:
    """Do nothing."""


class Buquet:
    """buquet as shipped."""

    def __init__(self, path: str) -> None:
        from buquet import Registry, Worker, connect  # noqa: PLC0415 -- huey's Python lacks it

        self.queue, self.tasks = connect(path=path), Registry()
        self.tasks.bind(self.queue)
        self.make_worker = lambda: Worker(self.queue, self.tasks)

    def declare(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Make a function a task; return what submits it."""
        return self.tasks.task(function.__name__)(function).submit

    def result(self, submitted: Any) -> Any:
        """Wait for a task's result."""
        return self.queue.wait(submitted.id, timeout=PATIENCE_SECONDS).result()

    def start_worker(self, on_stored: Callable[[int], None]) -> None:
        """Run tasks in threads, and report the number of each whose result is stored."""
        worker = self.make_worker()
        worker.on_success(lambda task: on_stored(task.output["number"]))
        threading.Thread(target=worker.run, daemon=True).start()


class Huey:
    """huey with `synchronous=FULL`, and consumers with four threads."""

    def __init__(self, path: str) -> None:
        from huey import SqliteHuey  # noqa: PLC0415 -- buquet's Python lacks it

        logging.getLogger("huey").setLevel(logging.WARNING)
        self.huey = SqliteHuey(filename=path, fsync=True, timeout=PATIENCE_SECONDS)

    def declare(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Make a function a task; return what submits it."""
        return self.huey.task()(function)

    def result(self, submitted: Any) -> Any:
        """Wait for a task's result."""
        return submitted.get(blocking=True, timeout=PATIENCE_SECONDS)

    def start_worker(self, on_stored: Callable[[int], None]) -> None:
        """Run tasks in threads, and report the number of each whose result is stored."""
        self.huey.signal("complete")(lambda _, task: on_stored(task.args[0]))
        self.huey.create_consumer(workers=4, worker_type="thread", periodic=False).start()


class Site:
    """The processes of one measurement. They note the times of each task in shared memory."""

    settling_seconds = 0.5
    """Without this pause, a worker's start-up would count as CPU time for its tasks."""

    def __init__(
        self, kind: type[Buquet | Huey], path: str, tasks: int, *, workers: int = WORKERS
    ) -> None:
        self.kind = kind
        self.path = path
        self.tasks = tasks
        self.workers = workers
        self.sent, self.answered, self.started, self.ended = (
            forks.RawArray("d", tasks) for _ in range(4)
        )
        self.cpu = forks.RawArray("d", workers)
        self.begin = forks.Barrier(WEB_PROCESSES + workers + 1)
        self.end = forks.Barrier(workers + 1)

    def run(self, gap: float, *, waits: bool = False) -> Self:
        """Run all tasks. Each web process submits every `gap` seconds on average."""
        with self._running(gap, waits=waits):
            wait_until(lambda: all(self.ended), "Not all tasks were done.")
        return self

    def since_sent(self, times: Any) -> list[float]:
        """Return the milliseconds from each submit's beginning to these times, sorted."""
        return sorted(1000 * (time - sent) for time, sent in zip(times, self.sent, strict=True))

    def cpu_per_task(self) -> float:
        """Return the milliseconds of CPU time that all workers together took for each task."""
        return 1000 * sum(self.cpu) / self.tasks

    @contextmanager
    def _running(self, gap: float, *, waits: bool = False) -> Iterator[None]:
        """Submit all tasks, and keep measuring the workers' CPU time until the block ends."""
        with processes(lambda _: self._prepare(), 1) as first:
            join(first)  # huey fails if two processes make its file at once
        with (
            processes(self._work, self.workers),
            processes(lambda index: self._serve(index, gap, waits=waits), WEB_PROCESSES) as web,
        ):
            wait_until(self._is_ready, "The workers finished no task of the backlog.")
            self.begin.wait(PATIENCE_SECONDS)
            join(web)
            yield
            self.end.wait(PATIENCE_SECONDS)
            self.end.wait(PATIENCE_SECONDS)  # until the workers have noted their CPU time

    def _prepare(self) -> None:
        self._connect()

    def _is_ready(self) -> bool:
        return True

    def _connect(self) -> tuple[Buquet | Huey, Callable[..., Any]]:
        def echo(number: int, text: str) -> dict[str, Any]:
            self._handle(number)
            return {"number": number, "length": len(text)}

        queue = self.kind(self.path)
        return queue, queue.declare(echo)

    def _handle(self, number: int) -> None:
        if number != WARM_UP:
            self.started[number] = perf_counter()

    def _note_end(self, number: int) -> None:
        if number != WARM_UP:
            self.ended[number] = perf_counter()

    def _work(self, index: int) -> None:
        queue, _ = self._connect()
        queue.start_worker(self._note_end)
        pause(self.settling_seconds)
        self.begin.wait(PATIENCE_SECONDS)
        begun = process_time()
        self.end.wait()
        self.cpu[index] = process_time() - begun
        self.end.wait()

    def _serve(self, index: int, gap: float, *, waits: bool) -> None:
        queue, submit = self._connect()
        rng = Random(index)
        # A process's first submit is slow, and four of those would decide the p99.
        submit(WARM_UP, TEXT)
        self.begin.wait(PATIENCE_SECONDS)
        due = perf_counter()
        for number in range(index, self.tasks, WEB_PROCESSES):
            if gap:
                due = (perf_counter() if waits else due) + rng.uniform(0, 2 * gap)
                pause(due - perf_counter())
            self.sent[number] = perf_counter()
            submitted = submit(number, TEXT)
            if waits:
                queue.result(submitted)
            self.answered[number] = perf_counter()


class IdleSite(Site):
    """A site with one worker, which has run a few tasks and gets no more."""

    settling_seconds = 1.0

    def __init__(self, kind: type[Buquet | Huey], path: str) -> None:
        super().__init__(kind, path, tasks=0, workers=1)

    def cpu_percent(self, seconds: float) -> float:
        """Watch the worker for this long, and return the share of a core that it took."""
        with self._running(0):
            pause(seconds)
        return 100 * self.cpu[0] / seconds


class BusySite(Site):
    """A site whose tasks are CPU-bound, and whose workers start with a backlog of them."""

    def __init__(self, kind: type[Buquet | Huey], path: str, tasks: int, *, backlog: int) -> None:
        super().__init__(kind, path, tasks)
        self.backlog = backlog
        # The backlog's tasks are numbered after those of the web processes.
        self.started = forks.RawArray("d", tasks + backlog)
        self.ended = forks.RawArray("d", tasks + backlog)

    def run(self, gap: float, *, waits: bool = False) -> Self:
        """Submit all tasks, but don't wait for the workers to catch up.

        Raises:
            RuntimeError: if the workers had no waiting task at some submit, or ran none.
        """
        with self._running(gap, waits=waits):
            pass
        for answered_at in self.answered:
            stored = self.backlog + count_until(self.answered, answered_at)
            waiting = stored - count_until(self.started, answered_at)
            # Even without a backlog, each web process's latest task could be waiting.
            if waiting <= WEB_PROCESSES:
                raise RuntimeError(f"The backlog of {self.backlog} tasks ran out too early.")
        return self

    def _prepare(self) -> None:
        _, submit = self._connect()
        for number in range(self.tasks, self.tasks + self.backlog):
            submit(number, TEXT)

    def _is_ready(self) -> bool:
        # On a slow machine, a short run's submits could otherwise end before the workers are busy.
        return any(self.ended)

    def _handle(self, number: int) -> None:
        super()._handle(number)
        # By the wall clock, a task would do less work while it waits for the GIL.
        done_at = thread_time() + BUSY_TASK_SECONDS
        while thread_time() < done_at:
            sum(each * each for each in range(1000))


def count_until(times: Any, moment: float) -> int:
    """Count the times up to a moment. Zero stands for something that hasn't happened."""
    return sum(0 < time <= moment for time in times)


def percentile(ordered: list[float], percent: int) -> float:
    """Return the smallest of the sorted values that this percentage of them doesn't exceed."""
    return ordered[ceil(len(ordered) * percent / 100) - 1]


def wait_until(condition: Callable[[], bool], failure: str) -> None:
    """Wait for a condition, and raise `RuntimeError` with this message if it takes too long."""
    deadline = perf_counter() + PATIENCE_SECONDS
    while not condition():
        if perf_counter() > deadline:
            raise RuntimeError(failure)
        pause(0.05)


def join(started: list[Any]) -> None:
    """Wait for processes, and raise `RuntimeError` if one has failed."""
    for process in started:
        process.join()
        if process.exitcode:
            raise RuntimeError(f"A process has exited with code {process.exitcode}.")


@contextmanager
def processes(target: Callable[[int], object], count: int) -> Iterator[list[Any]]:
    """Run a function in processes, each with its index. They are killed at the end."""
    started = [forks.Process(target=target, args=(index,)) for index in range(count)]
    for each in started:
        each.start()
    try:
        yield started
    finally:
        for each in started:
            each.kill()
            each.join()


def submit_cpu(queue: Buquet | Huey, function: Callable[..., Any], value: Any, times: int) -> float:
    """Return the milliseconds of CPU time that one submit of a value takes."""
    submit = queue.declare(function)
    submit(value)
    begun = process_time()
    for _ in range(times):
        submit(value)
    return 1000 * (process_time() - begun) / times


def import_buquet_from(folder: Path) -> None:
    """Import the package in this folder, instead of the one that is installed."""
    sys.path.insert(0, str(folder))
    import buquet  # noqa: PLC0415 -- huey's Python lacks it

    imported = Path(buquet.__file__).parent
    if imported != folder / "buquet":
        raise RuntimeError(f"Expected the package in {folder}, but imported {imported}.")


def measure(kind: type[Buquet | Huey], path: str, tasks: int) -> dict[str, float]:
    """Return the figures. `tasks` run flat out, and the other sizes are in proportion."""
    few = max(tasks // 16, 1)
    busy_tasks = max(tasks // 5, 1)
    idle_seconds = max(tasks / 800, 0.2)
    gap = WEB_PROCESSES / STEADY_TASKS_A_SECOND

    alone = kind(f"{path}-typed")  # first, so that the processes inherit its imports
    full = Site(kind, f"{path}-full", tasks).run(0)
    steady = Site(kind, f"{path}-steady", few).run(gap)
    trips = Site(kind, f"{path}-trips", max(few // 2, 1)).run(gap, waits=True)
    busy = BusySite(kind, f"{path}-busy", busy_tasks, backlog=busy_tasks + SPARE_BACKLOG).run(gap)
    return {
        "done": sum(map(bool, full.ended)),
        "rate": tasks / (max(full.ended) - min(full.sent)),
        "submit": median(full.since_sent(full.answered)),
        "slowest": max(full.since_sent(full.answered)),
        "full_start": median(full.since_sent(full.started)),
        "start": median(steady.since_sent(steady.started)),
        "worker": steady.cpu_per_task(),
        "idle": IdleSite(kind, f"{path}-idle").cpu_percent(idle_seconds),
        "trip": median(trips.since_sent(trips.answered)),
        "busy_submit": percentile(busy.since_sent(busy.answered), 99),
        "string": submit_cpu(alone, take_string, TEXT, few),
        "dataclass": submit_cpu(alone, take_dataclass, order_of(Order, Line), few),
        "model": submit_cpu(alone, take_model, order_of(OrderModel, LineModel), few),
    }


def main() -> None:
    """Print the figures as JSON. `METRICS` in `site.py` has their units."""
    parser = argparse.ArgumentParser()
    parser.add_argument("path")
    parser.add_argument("tasks", type=int)
    parser.add_argument("queue", choices=("buquet", "huey"))
    parser.add_argument("--package", type=Path, help="the folder that holds the package buquet")
    given = parser.parse_args()
    if given.package:
        import_buquet_from(given.package.resolve())
    kind = {"buquet": Buquet, "huey": Huey}[given.queue]
    print(json.dumps(measure(kind, given.path, given.tasks)))


if __name__ == "__main__":
    main()
