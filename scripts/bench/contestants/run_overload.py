"""Sends a worker of buquet or huey more tasks than it can run, and measures its throughput."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Callable
from random import Random
from time import perf_counter

from run_site import PATIENCE_SECONDS, Huey, forks, pause, processes

THREADS = 4
TASK_SECONDS = 0.25

Handler = Callable[[int], None]


class OverloadedBuquet:
    """buquet on SQLite or S3."""

    def __init__(self, url: str, handler: Handler) -> None:
        from buquet import Registry, Worker, connect  # noqa: PLC0415 -- huey's Python lacks it

        tasks = Registry()
        self.function = tasks.task("work")(handler)
        self.work = Worker(connect(url), tasks, threads=THREADS).run

    def submit(self, number: int, ttl: float | None) -> str:
        """Submit a task, and return its id."""
        return self.function.using(ttl_seconds=ttl).submit(number).id


class OverloadedHuey(Huey):
    """huey on SQLite, with as many threads as buquet."""

    def __init__(self, path: str, handler: Handler) -> None:
        super().__init__(path)
        self.function = self.declare(handler)

    def submit(self, number: int, ttl: float | None) -> str:
        """Submit a task, and return its id."""
        return self.function(number, expires=ttl).id

    def work(self) -> None:
        """Run tasks until the process is killed."""
        self.huey.create_consumer(workers=THREADS, worker_type="thread", periodic=False).start()
        pause()


class Overload:
    """A producer and a worker process, which notes each task's start in shared memory."""

    def __init__(self, given: argparse.Namespace) -> None:
        self.given = given
        self.url = given.url or f"sqlite:///{given.path}"
        self.started_at = forks.RawArray("d", given.tasks)
        self.is_connected = forks.Event()

    def run(self) -> dict[str, float]:
        """Return the figures. The throughput is that of the second half of the traffic."""
        with processes(lambda _: self._work(), 1):
            self.is_connected.wait(PATIENCE_SECONDS)
            queue = self._connect()
            begun_at = perf_counter()
            task_ids = self._submit_at_random(queue)
            ended_at = perf_counter()
            seconds = ended_at - begun_at
            starts = sum(ended_at - seconds / 2 < at <= ended_at for at in self.started_at)
            figures = {
                "done": len(task_ids),
                "arrivals": len(task_ids) / seconds,
                "throughput": starts / (seconds / 2),
            }
            if self.given.ttl and self.given.queue == "buquet":
                figures |= self._check_expired_list(task_ids)
        return figures

    def _connect(self) -> OverloadedBuquet | OverloadedHuey:
        def work(number: int) -> None:
            self.started_at[number] = perf_counter()
            pause(TASK_SECONDS * Random(number).uniform(0.5, 1.5))

        if self.given.queue == "huey":
            return OverloadedHuey(self.given.path, work)
        return OverloadedBuquet(self.url, work)

    def _work(self) -> None:
        if self.given.worker_endpoint:
            os.environ["BUQUET_ENDPOINT_URL"] = self.given.worker_endpoint
        queue = self._connect()
        self.is_connected.set()
        queue.work()

    def _submit_at_random(self, queue: OverloadedBuquet | OverloadedHuey) -> list[str]:
        chance = Random(1)
        moments = sorted(chance.uniform(0, self.given.seconds) for _ in range(self.given.tasks))
        begun_at = perf_counter()
        task_ids = []
        for number, moment in enumerate(moments):
            pause(begun_at + moment - perf_counter())
            task_ids.append(queue.submit(number, self.given.ttl))
        return task_ids

    def _check_expired_list(self, task_ids: list[str]) -> dict[str, float]:
        """Compare `buquet list --status expired` with the tasks whose handlers never ran."""
        give_up_at = perf_counter() + PATIENCE_SECONDS
        while (self._list("pending") or self._list("running")) and perf_counter() < give_up_at:
            pause(1)
        starts = zip(task_ids, self.started_at, strict=True)
        unstarted_ids = {task_id for task_id, started_at in starts if not started_at}
        expired_ids = self._list("expired")
        return {"expired": len(expired_ids), "unaccounted": len(unstarted_ids ^ expired_ids)}

    def _list(self, status: str) -> set[str]:
        command = [sys.executable, "-m", "buquet", "--url", self.url, "list", "--format=jsonl"]
        output = subprocess.check_output([*command, "--status", status, f"-n{self.given.tasks}"])
        return {json.loads(line)["id"] for line in output.splitlines()}


def main() -> None:
    """Print the figures."""
    parser = argparse.ArgumentParser()
    parser.add_argument("path")
    parser.add_argument("tasks", type=int, help="how many tasks arrive")
    parser.add_argument("queue", choices=("buquet", "huey"))
    parser.add_argument("--seconds", type=float, required=True, help="over how long they arrive")
    parser.add_argument("--ttl", type=float)
    parser.add_argument("--url", help="a bucket to use instead of the path; buquet only")
    parser.add_argument("--worker-endpoint", help="the worker's own route to that bucket")
    print(json.dumps(Overload(parser.parse_args()).run()))


if __name__ == "__main__":
    main()
