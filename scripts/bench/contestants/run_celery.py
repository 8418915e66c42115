"""One Celery app, on buquet or on Redis. This file is the app, and the client that times it."""

import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from random import Random
from statistics import median
from time import perf_counter, process_time
from typing import Any

import psutil
from celery import chain, chord, group

PATIENCE_SECONDS = 600
TRIPS = 15

URL = os.environ["BENCH_URL"]
if URL.startswith("redis"):
    from celery import Celery

    app = Celery("bench", broker=URL, backend=URL)
else:
    from buquet.contrib.celery import Celery

    app = Celery("bench", broker=URL)

pause = threading.Event().wait
chance = Random(0)
Figures = dict[str, float]


@app.task(name="echo")
def echo(value: Any = None) -> Any:
    """Return the argument."""
    return value


@app.task(name="work")
def work(seconds: float = 0) -> float:
    """Wait, and return the time of the end."""
    if seconds:
        pause(seconds)
    return perf_counter()


@app.task(name="hold")
def hold(name: str) -> None:
    """Keep a process busy for as long as a file exists."""
    Path(name).touch()
    while Path(name).exists():
        pause(0.005)


@app.task(name="report", bind=True)
def report(self: Any, seconds: float) -> None:
    """Report the time as progress, every 10 ms."""
    end = perf_counter() + seconds
    while perf_counter() < end:
        self.update_state(state="PROGRESS", meta={"at": perf_counter()})
        pause(0.01)


@contextmanager
def holding(processes: int) -> Iterator[None]:
    """Keep some of the worker's processes busy during the block."""
    files = [Path(f"hold-{number}") for number in range(processes)]
    calls = []
    for file in files:
        calls.append(hold.delay(file.name))
        end = perf_counter() + PATIENCE_SECONDS
        while not file.exists():
            if perf_counter() > end:
                raise TimeoutError("The worker hasn't started a call.")
            pause(0.005)
    yield
    for file in files:
        file.unlink()


def milliseconds(act: Callable[[], object]) -> float:
    """Return how long a call takes."""
    begun = perf_counter()
    act()
    return (perf_counter() - begun) * 1000


def typical(measure: Callable[[], float], times: int) -> float:
    """Return the median of several measurements, each after a pause of random length."""
    values = []
    for _ in range(times):
        pause(chance.uniform(0.05, 0.15))
        values.append(measure())
    return median(values)


def finish(signature: Any, expected: Any) -> None:
    """Send a call or a canvas, wait for it, and check its result."""
    result = signature.delay().get(timeout=PATIENCE_SECONDS)
    if result != expected:
        raise RuntimeError(f"Expected {expected!r}, but got {result!r}.")


def waits(_processes: int, _part: float) -> Figures:
    """Time what one client waits for."""
    trip = partial(milliseconds, partial(finish, echo.s(1), 1))
    figures = {"trip": typical(trip, TRIPS)}
    with holding(1):
        figures["busy_trip"] = typical(trip, TRIPS)
    delays = []
    shares = []
    for _ in range(3):
        call = work.delay(1 + chance.uniform(0, 0.1))
        begun, cpu_before = perf_counter(), process_time()
        ended = call.get(timeout=PATIENCE_SECONDS)
        delays.append((perf_counter() - ended) * 1000)
        shares.append((process_time() - cpu_before) / (perf_counter() - begun) * 100)
    figures |= {"late": median(delays), "waiting": median(shares)}
    call = report.delay(2)
    ages = []
    while not call.ready():
        if isinstance(info := call.info, dict):
            ages.append((perf_counter() - info["at"]) * 1000)
        pause(chance.uniform(0.01, 0.03))
    return figures | {"progress": median(ages), "oldest_progress": max(ages)}


def backlog(processes: int, count: int, seconds: float) -> Figures:
    """Send calls while all processes are busy, and then let the worker finish them."""
    calls = []
    with holding(processes):
        sends = [milliseconds(lambda: calls.append(work.delay(seconds))) for _ in range(count)]
        pause(0.5)
    begun = perf_counter()
    calls[-1].get(timeout=PATIENCE_SECONDS)  # reading the others now would slow the worker down
    ended = max(call.get(timeout=PATIENCE_SECONDS) for call in calls)
    return {"delay": median(sends), "rate": count / (ended - begun)}


def empty_calls(processes: int, part: float) -> Figures:
    """Time calls that do nothing: from the first send to the last result, and as a backlog."""
    numbers = list(range(round(500 * part)))
    begun = perf_counter()
    calls = [echo.delay(number) for number in numbers]
    if [call.get(timeout=PATIENCE_SECONDS) for call in calls] != numbers:
        raise RuntimeError("Some calls have wrong results.")
    rate = len(numbers) / (perf_counter() - begun)
    return {"whole_rate": rate} | backlog(processes, round(1000 * part), 0)


def slow_calls(processes: int, part: float) -> Figures:
    """Time a backlog of calls that wait for 50 ms."""
    return {"slow_rate": backlog(processes, round(480 * part), 0.05)["rate"]}


def sends(processes: int, part: float) -> Figures:
    """Time the sending of groups, while the worker can't start their parts."""

    def send(size: int) -> float:
        parts = group([echo.s(number) for number in range(max(round(size * part), 2))])
        results = []
        with holding(processes):
            took = milliseconds(lambda: results.append(parts.delay()))
        results[0].get(timeout=PATIENCE_SECONDS)
        return took

    times_by_size = {10: 5, 100: 3, 1000: 1}
    return {f"send_{n}": typical(partial(send, n), times) for n, times in times_by_size.items()}


def canvas(_processes: int, part: float, *, size: int) -> Figures:
    """Time a group, a chord and a chain, from sending to the result."""
    numbers = list(range(max(round(size * part), 2)))

    def parts() -> Any:
        return group([echo.s(number) for number in numbers])

    def whole(signature: Callable[[], Any], expected: Any) -> float:
        times = 5 if size <= 10 else 1
        return typical(lambda: milliseconds(partial(finish, signature(), expected)), times)

    return {
        f"group_{size}": whole(parts, numbers),
        f"chord_{size}": whole(lambda: chord(parts(), echo.s()), numbers),
        f"chain_{size}": whole(lambda: chain(echo.s(1), *[echo.s() for _ in numbers[1:]]), 1),
    }


TRIALS = {
    "waits": waits,
    "empty_calls": empty_calls,
    "slow_calls": slow_calls,
    "sends": sends,
    **{f"canvas_{size}": partial(canvas, size=size) for size in (10, 100, 1000)},
}


def main(processes: int, part: float, trials: list[str]) -> None:
    """Start a worker, run some trials, and print their figures as JSON."""
    name = Path(__file__).stem
    command = ["celery", f"--app={name}", "worker", f"--concurrency={processes}"]
    with Path("worker.log").open("w") as log:
        worker = psutil.Popen([sys.executable, "-m", *command], stdout=log, stderr=log)
    figures = {}
    try:
        with holding(processes):  # now all have started
            pass
        finish(chord([echo.s(1)] * 20, echo.s()), [1] * 20)
        pause(1)
        for trial in trials:
            figures |= TRIALS[trial](processes, part)
        family = [worker, *worker.children(recursive=True)]
        figures["memory"] = sum(each.memory_full_info().pss for each in family) / 1e6
    finally:
        for process in [worker, *worker.children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        with suppress(subprocess.TimeoutExpired):
            worker.wait(10)
    print(json.dumps(figures))


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]), sys.argv[3:])
