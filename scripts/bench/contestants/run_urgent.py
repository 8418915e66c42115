"""Urgent tasks beside a backlog on SQLite, with buquet or huey: a producer and a worker process."""

import argparse
import json
import threading
from collections.abc import Callable
from random import Random
from statistics import median
from time import perf_counter

from run_site import PATIENCE_SECONDS, Buquet, Huey, forks, pause, processes

THREADS = 8
"""buquet's default."""

URGENT_TASKS_A_SECOND = 3
URGENT_TASK_SECONDS = 0.1

Handler = Callable[[int], None]


class BusyBuquet(Buquet):
    """buquet with default settings."""

    def __init__(self, path: str, bulk: Handler, urgent: Handler, *, is_fair: bool) -> None:
        super().__init__(path)
        # The backlog is one customer's, and each other task has a customer of its own.
        self.bulk = self.tasks.task("bulk", fair=is_fair and (lambda: "import"))(bulk)
        self.urgent = self.tasks.task("urgent", fair=is_fair and "number")(urgent)

    def fill(self, backlog: int) -> None:
        """Store the backlog as single tasks."""
        self.queue.submit_many(map(self.bulk.prepare, range(backlog)), batch_size=1)

    def submit_urgent(self, number: int, priority: int, ttl: float | None) -> None:
        """Submit an urgent task."""
        self.urgent.using(priority=priority, ttl_seconds=ttl).submit(number)

    def start_threads(self) -> None:
        """Run tasks in the background."""
        threading.Thread(target=self.make_worker().run, daemon=True).start()


class BusyHuey(Huey):
    """huey with as many threads as buquet."""

    def __init__(self, path: str, bulk: Handler, urgent: Handler) -> None:
        super().__init__(path)
        self.bulk = self.declare(bulk)
        self.urgent = self.declare(urgent)

    def fill(self, backlog: int) -> None:
        """Store the backlog. That is not measured, so it does not wait for the disk."""
        self.huey.storage.conn.execute("PRAGMA synchronous=OFF")
        self.bulk.map(range(backlog))

    def submit_urgent(self, number: int, priority: int, ttl: float | None) -> None:
        """Submit an urgent task."""
        self.urgent(number, priority=priority, expires=ttl)

    def start_threads(self) -> None:
        """Run tasks in the background."""
        self.huey.create_consumer(workers=THREADS, worker_type="thread", periodic=False).start()


class BusyDay:
    """The processes of one measurement. They note the times of each task in shared memory."""

    def __init__(self, given: argparse.Namespace) -> None:
        self.given = given
        self.sent: list[float] = []
        self.started = forks.RawArray("d", given.tasks)
        self.bulk_ended = forks.RawArray("d", given.backlog)
        self.meeting = forks.Barrier(2)

    def run(self) -> dict[str, float]:
        """Return the figures, with times in seconds. The measured period is that of the submits."""
        # In a process of its own, since the worker must not inherit a connection.
        with processes(lambda _: self._connect().fill(self.given.backlog), 1) as [filler]:
            filler.join()
        if filler.exitcode:
            raise RuntimeError("The backlog was not stored.")
        with processes(lambda _: self._work(), 1):
            queue = self._connect()
            self.meeting.wait(PATIENCE_SECONDS)
            begun = perf_counter()
            self._submit_at_random(queue)
            ended = perf_counter()
            if all(self.bulk_ended):
                raise RuntimeError("The backlog did not last.")
            give_up_at = ended + (self.given.ttl or PATIENCE_SECONDS)
            while not all(self.started) and perf_counter() < give_up_at:
                pause(0.05)
        bulk_done = sum(begun < end < ended for end in self.bulk_ended)
        return {"bulk": bulk_done, **self._urgent_figures()}

    def _urgent_figures(self) -> dict[str, float]:
        times = zip(self.sent, self.started, strict=True)
        waits = sorted(started - sent for sent, started in times if started)
        if self.given.ttl:
            met = sum(wait <= self.given.ttl for wait in waits)
            return {"done": len(self.sent), "met": 100 * met / len(self.sent)}
        return {"done": len(waits), "p50": median(waits), "p95": waits[len(waits) * 95 // 100]}

    def _connect(self) -> BusyBuquet | BusyHuey:
        def bulk(number: int) -> None:
            pause(self.given.takes * Random(number).uniform(0.5, 1.5))
            self.bulk_ended[number] = perf_counter()

        def urgent(number: int) -> None:
            self.started[number] = perf_counter()
            pause(URGENT_TASK_SECONDS * Random(number).uniform(0.5, 1.5))

        if self.given.queue == "huey":
            return BusyHuey(self.given.path, bulk, urgent)
        return BusyBuquet(self.given.path, bulk, urgent, is_fair=self.given.fair)

    def _work(self) -> None:
        self._connect().start_threads()
        pause(self.given.settling)
        self.meeting.wait(PATIENCE_SECONDS)
        pause()  # until the process is killed

    def _submit_at_random(self, queue: BusyBuquet | BusyHuey) -> None:
        chance = Random(1)
        seconds = self.given.tasks / URGENT_TASKS_A_SECOND
        moments = sorted(chance.uniform(0, seconds) for _ in range(self.given.tasks))
        begun = perf_counter()
        for number, moment in enumerate(moments):
            pause(begun + moment - perf_counter())
            self.sent.append(perf_counter())
            queue.submit_urgent(number, self.given.priority, self.given.ttl)


def main() -> None:
    """Print the figures."""
    parser = argparse.ArgumentParser()
    parser.add_argument("path")
    parser.add_argument("tasks", type=int, help="how many urgent tasks arrive")
    parser.add_argument("queue", choices=("buquet", "huey"))
    parser.add_argument("--backlog", type=int, required=True, help="how many other tasks wait")
    parser.add_argument("--takes", type=float, required=True, help="their mean seconds")
    parser.add_argument("--priority", type=int, default=0)
    parser.add_argument("--ttl", type=float)
    parser.add_argument("--fair", action="store_true", help="let tenants take turns; buquet only")
    parser.add_argument("--settling", type=float, default=5, help="seconds before the first submit")
    print(json.dumps(BusyDay(parser.parse_args()).run()))


if __name__ == "__main__":
    main()
