"""What many tests need: a world of a fake clock, a store in memory and queues on it."""

import gc
import math
import random
import re
import sys
import threading
from collections.abc import Callable, Hashable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from inspect import CO_GENERATOR
from types import FrameType
from typing import Any

import pytest
from attrs import define, field

from buquet import Queue, Sweeper, TaskStatus, Worker
from buquet.core import transitions
from buquet.core.codec import decode_batch
from buquet.core.index import entries
from buquet.core.keys import BATCHES, DOORBELL, ENDED, READY, batch_key, first_entry_prefixes
from buquet.core.model import Batch, Task
from buquet.core.transitions import Facts
from buquet.store import Listed, MemoryStore, Store, walk
from buquet.testing import FakeClock
from buquet.worker.messages import ScanKind

CRASH_POINTS = "crash points"
"""The property of a test that says at how many points an act was broken; the summary lists them."""

without_moto = pytest.mark.parametrize("store", ["memory", "sqlite", "seaweed"], indirect=True)
"""For a test of `store` that needs no more of S3 than the conformance tests show."""

PAGE = 100
"""How many keys a page holds after `shrink_pages`: a tenth of a real page."""


def shrink_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrink the pages of a store in memory, so that a tenth of the tasks make a large queue."""
    for path, size in {
        "store.memory.PAGE": PAGE,
        "client.query.by_key.queries.PAGE": PAGE,
        "client.query.candidates.PAGE": PAGE,
        "client.query.changes.PAGE": PAGE,
        "client.query.in_bulk.queries.PAGE": PAGE,
        "client.query.listed.PAGE": PAGE,
        "sweeper.choosing.OLDEST_BATCHES_READ_PER_SWEEP": PAGE,
        "worker.scheduler.finding.scans.PAGE": PAGE,
        "worker.scheduler.finding.scans.SHORT_PAGE_KEYS": PAGE // 10,
        "worker.scheduler.backlog.table.MAX_CANDIDATES": 5 * PAGE,
        "store.base.PAGE": PAGE,  # last, or a module that is imported above would keep this value
    }.items():
        monkeypatch.setattr(f"buquet.{path}", size)


@define
class World:
    """A store that outlives all who use it, and the time."""

    clock: FakeClock = field(factory=FakeClock)
    store: Store = field(init=False)
    runs: list[str] = field(factory=list)
    """The ids of tasks whose handler was called, in order."""

    def __attrs_post_init__(self) -> None:
        self.store = MemoryStore(self.clock)

    def queue(self, store: Store | None = None, *, seed: int = 1) -> Queue:
        """A queue of a process of its own."""
        return Queue(store or self.store, chance=random.Random(seed), by=f"process-{seed}")

    def worker(self, queue: Queue | None = None, **settings: Any) -> Worker:
        """A worker whose handler for `ok` and others just returns."""
        worker = Worker(queue or self.queue(seed=random.getrandbits(32)), check=False, **settings)
        for task_type in ("ok", "email", "slow"):
            worker.task(task_type)(self.run)
        return worker

    def run(self, input: Any, context: Any) -> Any:
        """The handler: notes that it was called and returns its input."""
        self.runs.append(context.task.id)
        return input

    def sweeper(self, queue: Queue | None = None) -> Sweeper:
        """A sweeper in the calling thread."""
        return Sweeper(queue or self.queue(seed=random.getrandbits(32)), threads=1)

    def batches(self) -> list[Batch]:
        """All batches there are: their objects, or the first entries of those that have none."""
        found: dict[str, Batch] = {}
        first = [each for each in self._listed(READY) if re.search("[/_]first[/_]", each.key)]
        for listed in (*self._listed(BATCHES), *first):
            stored = self.store.get(listed.key)
            assert stored is not None
            batch = decode_batch(stored.body, listed.key)
            found.setdefault(batch.id, batch)
        return list(found.values())

    def give_object(self, task: Task) -> None:
        """Have the first commit of a task's batch made, so that there is an object for it."""
        ledger = self.queue(seed=0).ledger
        loaded = ledger.load(task.batch_id)
        assert loaded is not None
        ledger.move_entry_to_now(loaded)

    def place_of(self, task: Task) -> str:
        """The key under which a task's batch is: that of its object, or of its first entry."""
        return place_of(self.store, task)

    def state(self) -> Hashable:
        """Tells apart the points of one run: the time, and the writes that the store has kept."""
        etags = frozenset(self.store.get(each.key).etag for each in self._listed(""))
        return self.clock.now(), etags

    def index(self) -> set[str]:
        """All keys of the index."""
        return {each.key for prefix in (READY, ENDED) for each in self._listed(prefix)}

    def ready(self) -> list[str]:
        """The keys of all ready entries."""
        return [each.key for each in self._listed(READY)]

    def _listed(self, prefix: str) -> list[Listed]:
        """Leaves out the doorbell, which lies among the entries and belongs to no batch."""
        return [each for each in walk(self.store, prefix) if each.key != DOORBELL]

    def missing_entries(self) -> set[str]:
        """The keys that batches want and that are not there: there must never be any."""
        wanted = {key for batch in self.batches() for key in entries(batch)}
        return wanted - self.index()

    def finish_all(self, rounds: int = 40) -> None:
        """Let time pass, with a fresh worker and sweeper now and then, until all has ended."""
        for _ in range(rounds):
            self.worker().drain()
            self.sweeper().sweep_once()
            if not any(batch.unfinished for batch in self.batches()):
                return
            self.clock.advance(minutes=2)

    def statuses(self) -> dict[str, TaskStatus]:
        """The status of each task there is."""
        return {task.id: task.status for batch in self.batches() for task in batch.tasks}


def change_task(
    batch: Batch, task_id: str, facts: Facts, change: Callable[[Task], Task], *, wake: bool = False
) -> Batch:
    """The batch with a change made to one task."""
    return transitions.change_tasks(
        batch, facts, lambda task: change(task) if task.id == task_id else task, wake=wake
    )


def place_of(store: Store, task: Task) -> str:
    """The key under which a task's batch is: that of its object, or of its first entry."""
    first = [each for prefix in first_entry_prefixes(task.batch_id) for each in store.list(prefix)]
    key = batch_key(task.batch_id)
    return key if store.get(key) else first[0].key


@contextmanager
def at_call(number: int, act: Callable[[], object]) -> Iterator[list[str]]:
    """Do something in this thread where CPython would look for signals for the n-th time.

    That is where a function begins, and where one that is written in C has returned, except the
    `__enter__` of a `with`. Generators are left out, since they also begin where they are thrown
    away. Yields a list that names the place once it has been reached.
    """
    reached: list[str] = []
    left = number

    def look(frame: FrameType, event: str, function: Any) -> None:
        nonlocal left
        is_generator = event == "call" and frame.f_code.co_flags & CO_GENERATOR
        has_entered = event == "c_return" and function.__name__ == "__enter__"
        if event in ("call", "c_return") and not (is_generator or has_entered):
            left -= 1
            if left == 0:
                sys.setprofile(None)
                reached.append(f"{frame.f_code.co_qualname}, line {frame.f_lineno}")
                act()

    gc.disable()  # or the finalizer of some other test's garbage may be that place
    sys.setprofile(look)
    try:
        yield reached
    finally:
        sys.setprofile(None)
        gc.enable()


def wait_until(holds: Callable[[], bool], seconds: float = 30.0) -> None:
    """Wait for what another thread is about to do, and gives no signal of."""
    never, pause = threading.Event(), 0.0002
    while seconds > 0:
        if holds():
            return
        never.wait(pause)
        seconds, pause = seconds - pause, min(2 * pause, 0.01)
    raise AssertionError("It did not come about.")


def work(worker: Worker) -> None:
    """Do the jobs of a worker's threads in the calling thread, until nothing is due.

    Unlike `drain`, this takes the path of a real worker, through its scheduler and its claims.
    """
    worker._check_store()
    run, clock = worker._new_run(burst=True), worker.queue.store.clock

    def next_job():
        if not run.lease.allows_claims(worker.queue.now()):
            run.heartbeat.beat()
        if not run.dispatcher.next_claim():
            run.claims.write_due_results(at_once=True)
        scheduler = run.dispatcher._scheduler
        if scheduler._scans.due_at(ScanKind.REFILL) <= scheduler._load.now:
            run.poller.step()
        return run.dispatcher.next(block=False) or run.dispatcher.take_chore(math.inf)

    with run.registration.registered(run.heartbeat.beat, run.claims.observe):
        try:
            run.poller.poll_once()
            while job := next_job():
                run.pool.do(job)
                worker.queue.hooks.run_pending()
                while any(held.backoff.failures for held in run._context.batches.all()):
                    if problem := run.claims.problem(only_persistent=True):
                        raise problem
                    clock.sleep(1)
                    run.claims.write_due_results()
                if not (run.dispatcher.next_claim() or run.dispatcher._scheduler.first_batch()):
                    run.poller.poll_once()
        finally:
            run.stopper.release_remaining_claims()


def cancel_before_the_payload_is_read(monkeypatch, queue, task):
    def get(store, key, **options):
        if key.startswith("payloads/") and pending:
            queue.cancel(pending.pop().id)
        return real(store, key, **options)

    pending = [task]
    real = type(queue.store).get
    monkeypatch.setattr(type(queue.store), "get", get)


def raising(error: Exception) -> Callable[[Any], None]:
    def handler(input: Any) -> None:
        raise error

    return handler


@contextmanager
def at_work(worker: Worker) -> Iterator[None]:
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(worker.run)
        try:
            yield
        finally:
            worker.stop(at_once=True)
            run.result(30)
