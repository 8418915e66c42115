"""How fast one worker runs a backlog on SeaweedFS, behind a wire that delays each request."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from time import perf_counter

from buquet import Queue, Worker
from scripts.bench.figures import Figure, at_least
from scripts.bench.s3_site import Site, site
from scripts.bench.settings import FAR_AWAY_MS, Settings

DEFAULT_THREADS = 8
MANY_THREADS = 32
SINGLE_TASKS = 500
BATCHED_TASKS = 20_000
BATCH = 100

SUBMITTERS = 8
"""How many threads submit single tasks."""


def measure(settings: Settings) -> Iterator[Figure]:
    """Measure a backlog of single tasks, and one of batches."""
    with site(settings.latency_ms) as place:

        def rates(tasks: int, batch_size: int, threads: int) -> tuple[float, ...]:
            return tuple(_drain(place, tasks, batch_size, threads) for _ in range(settings.runs))

        tasks = settings.sized(SINGLE_TASKS)
        for threads in (DEFAULT_THREADS, MANY_THREADS):
            yield Figure(
                what=f"drain of {tasks:,} single tasks, {threads} threads",
                unit="tasks/s",
                runs=rates(tasks, 1, threads),
            )
        tasks = settings.sized(BATCHED_TASKS)
        yield Figure(
            what=f"drain of {tasks:,} tasks in batches of {BATCH}, {DEFAULT_THREADS} threads",
            unit="tasks/s",
            runs=rates(tasks, BATCH, DEFAULT_THREADS),
            aim=at_least(5000) if settings.latency_ms >= FAR_AWAY_MS else None,
        )


def _drain(place: Site, tasks: int, batch_size: int, threads: int) -> float:
    """Submit empty tasks, and return how many of them one worker then runs per second."""
    with place.queue() as queue:
        queue.now()  # makes the client
        _submit(queue, tasks, batch_size)
        return tasks / _run(queue, tasks, threads)


def _submit(queue: Queue, tasks: int, batch_size: int) -> None:
    if batch_size > 1:
        queue.submit_many((("noop", number) for number in range(tasks)), batch_size=batch_size)
        return
    with ThreadPoolExecutor(SUBMITTERS) as pool:
        list(pool.map(partial(queue.submit, "noop"), range(tasks)))


def _run(queue: Queue, tasks: int, threads: int) -> float:
    """Run a worker until nothing is left; return the seconds until the last result was written."""
    worker = Worker(queue, threads=threads, check=False)
    worker.task("noop")(_do_nothing)
    written: list[float] = []
    worker.on_success(lambda _: written.append(perf_counter()))
    begun = perf_counter()
    worker.run(burst=True)
    if len(written) != tasks:
        raise RuntimeError(f"{len(written)} tasks were completed, not {tasks}.")
    return max(written) - begun


def _do_nothing(input: int) -> None:
    pass
