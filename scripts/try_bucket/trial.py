"""Tries the empty store of BUQUET_URL, and writes what it found to the file that is named."""

import json
import os
import sys
import traceback
from collections import Counter, defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from queue import Empty, SimpleQueue
from statistics import median
from time import perf_counter

from attrs import asdict, define, field

from buquet import BuquetError, Queue, StoreUnclear, StoreUnsuitable, Worker, connect
from buquet.core.doorbell import BUSY_RING_GAP_SECONDS
from buquet.core.keys import DOORBELL
from buquet.store import Store, check_store, open_store
from buquet.store.check import check_conditional_deletes, check_update_needs_object
from buquet.testing.conformance import THREADS, StoreConformance, assert_written
from scripts.soak import Settings, soak
from scripts.try_bucket.result import Result, say

GAPS = {
    "test_deleting_on_a_condition_leaves_what_has_changed": check_conditional_deletes,
    "test_updating_what_is_gone_is_a_lost_race": check_update_needs_object,
}
"""The tests of what only pruning needs, and the checks with which buquet notices its lack."""

RACES = (
    "test_of_many_who_create_one_wins",
    "test_of_many_who_update_one_wins",
    "test_no_update_is_lost_under_contention",
)
ROUNDS = 20
SAMPLES = 20
TRIES = 5
"""How often a test begins, with fresh keys, while a write of it gets no clear response."""

RINGS = 5
POLL_MAX = 5.0
"""The default, in seconds. Without the doorbell, a task waits for half of it on average."""

SOAK = Settings(seconds=15, lease=5, producers=1)


@define
class Trial:
    """The steps of the trial. Each has a queue of its own."""

    url: str
    store: Store
    folder: Path
    result: Result = field(factory=Result)

    def run(self) -> None:
        """Take each step, up to the first that fails."""
        steps = (self.conformance, self.races, self.latencies, self.requests, self.doorbell)
        for step in (*steps, self.soak):
            say(f"{step.__name__} ...")
            try:
                step()
            except (BuquetError, AssertionError) as error:
                self._fail(step.__name__, _described(error))
            if self.result.failures:
                return

    def conformance(self) -> None:
        """Run the checks of a worker, and then each conformance test."""
        check_store(self.store)
        names = [name for name in vars(StoreConformance) if name.startswith("test_")]
        wanted = [name for name in names if not self._is_gap(name)]
        passed = sum(map(self._passes, wanted))
        say(f"  {passed} of {len(names)} tests passed")

    def races(self) -> None:
        """Repeat the tests in which writers compete: a store may fail them only now and then."""
        if all(self._passes(name) for _ in range(ROUNDS) for name in RACES):
            say(f"  {ROUNDS * len(RACES)} races of {THREADS} writers ended correctly")

    def latencies(self) -> None:
        """Time each kind of request, one at a time."""
        store, samples = self.store, defaultdict(list)

        def timed[T](name: str, act: Callable[..., T], *arguments: object, **options: object) -> T:
            begun = perf_counter()
            answer = act(*arguments, **options)
            samples[name].append((perf_counter() - begun) * 1000)
            return answer

        for number in range(SAMPLES):
            key = f"latencies/{number}"
            etag = timed("PUT", store.put, key, bytes(1000))
            timed("GET", store.get, key)
            with suppress(StoreUnclear):
                assert_written(timed("conditional PUT", store.put, key, b"1" * 1000, if_match=etag))
            timed("LIST", store.list, "latencies/")
            timed("DELETE", store.delete, [key])
        self.result.latencies = [_spread(name, each) for name, each in samples.items()]

    def requests(self) -> None:
        """Count the requests with which tasks are submitted, rung for, and run by one worker."""
        for name, batches, size in (("singly", 50, 1), ("in batches of 100", 5, 100)):
            tasks, counts = batches * size, self._count_requests(batches, size)
            kinds = (
                f"{counts[kind] / tasks:.2f} {kind.upper()}" for kind in ("put", "get", "list")
            )
            self.result.requests.append(f"{', '.join(kinds)} {name}")

    def doorbell(self) -> None:
        """Submit to an idle worker: each ring must be seen, and start its task soon."""
        url, sent, starts = f"{self.url}/doorbell", list[str](), SimpleQueue[float]()
        with (
            connect(url) as queue,
            connect(url, on_request=sent.append) as producer,
            ThreadPoolExecutor(1) as pool,
        ):
            worker = Worker(queue, check=False, poll_max=timedelta(seconds=POLL_MAX))
            worker.task("note")(lambda input: starts.put(perf_counter()))  # noqa: ARG005
            running = pool.submit(worker.run)
            try:
                producer.now()
                sent.clear()
                waits = [
                    _wait_after_ring(producer.store, queue.store, starts) for _ in range(RINGS)
                ]
            finally:
                worker.stop()
            running.result()
        counts = Counter(sent)
        kinds = (f"{counts[kind] / RINGS:.2g} {kind.upper()}" for kind in ("put", "get"))
        self.result.requests.append(f"{', '.join(kinds)} for a lone submit with its ring")
        self.result.latencies.append(_spread("start on an idle worker", waits))
        if median(waits) > 1000 * POLL_MAX / 2:
            self._fail("doorbell", f"an idle worker starts a task after {median(waits):.0f} ms")

    def soak(self) -> None:
        """Kill, stop and suspend workers while tasks are submitted."""
        os.environ["BUQUET_URL"] = f"{self.url}/soak"
        log = self.folder / "workers.log"
        found = soak(SOAK, dict(os.environ), log)
        rows = ", ".join(f"{name.strip()} {value}" for name, value in found.rows())
        if found.is_good and found.statuses["completed"]:
            say(f"  {rows}")
        else:
            self._fail("soak", rows)
            say("\n".join(log.read_text("utf-8", "replace").splitlines()[-20:]))

    def _count_requests(self, batches: int, size: int) -> Counter[str]:
        sent: list[str] = []
        ran: list[int] = []
        with connect(f"{self.url}/requests-{size}", on_request=sent.append) as queue:
            for _ in range(batches):
                queue.submit_many([("note", number) for number in range(size)])
            worker = Worker(queue, check=False)
            worker.task("note")(lambda input: ran.append(input))  # noqa: PLW0108 -- for its signature
            worker.run(burst=True)
        if len(ran) != batches * size:
            self._fail("requests", f"{batches * size} tasks made {len(ran)} runs")
        return Counter(sent)

    def _is_gap(self, name: str) -> bool:
        try:
            if name in GAPS:
                GAPS[name](self.store)
        except StoreUnsuitable as error:
            say(f"  gap: it lacks {error.feature}, which only pruning needs")
            self.result.gaps.append(error.feature)
            return True
        return False

    def _passes(self, name: str) -> bool:
        words = name.removeprefix("test_").replace("_", " ")
        for left in reversed(range(TRIES)):
            try:
                getattr(StoreConformance(), name)(self.store)
            except Exception as error:  # noqa: BLE001 -- whatever it is, the test has failed
                if not (left and isinstance(error, StoreUnclear)):
                    self._fail(f'"{words}"', _described(error))
                    break
                say(f'  repeating "{words}": {error}')
            else:
                return True
        return False

    def _fail(self, what: str, why: str) -> None:
        say(f"  FAILED {what}: {why}")
        self.result.failures.append(f"{what} ({why.rstrip('.')})")


def _wait_after_ring(writer: Store, reader: Store, starts: SimpleQueue[float]) -> float:
    """Submit a task to a quiet queue; return the milliseconds until it starts."""
    reader.clock.sleep(1.5 * BUSY_RING_GAP_SECONDS)
    last = reader.get(DOORBELL)
    Queue(writer).submit("note")  # a new queue rings even if the last ring was slow
    submitted = perf_counter()
    try:
        started = starts.get(timeout=12 * POLL_MAX)
    except Empty:
        raise AssertionError("an idle worker does not start a task") from None
    if reader.get(DOORBELL, unless=last.etag if last else None) is None:
        raise AssertionError(f"a reader sees no new etag of {DOORBELL} after a submit")
    return max(started - submitted, 0) * 1000


def _spread(name: str, milliseconds: list[float]) -> str:
    return f"{name} {median(milliseconds):.0f} ms ({max(milliseconds):.0f})"


def _described(error: Exception) -> str:
    """Return the message of an error, or the line of an assertion that has none."""
    return " ".join(
        (str(error) or traceback.extract_tb(error.__traceback__)[-1].line or "").split()
    )


def main(path: Path) -> None:
    """Run the trial."""
    trial = Trial(os.environ["BUQUET_URL"], open_store(), path.parent)
    trial.run()
    path.write_text(json.dumps(asdict(trial.result)), "utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
