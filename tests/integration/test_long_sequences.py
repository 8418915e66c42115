"""5,000 waiting tasks keep their order under real commands, which are killed halfway."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from itertools import count

import pytest

from buquet import connect
from buquet.core import sequences
from tests.support.postgres import postgres_server
from tests.support.processes import REPO, await_true, worker_process

pytestmark = pytest.mark.heavy

TASKS = 5000
HALFWAY = TASKS // sequences.MAX_TASKS_PER_BATCH // 2
"""The number of the write that changes the middle batch."""

APP = """
from buquet import Worker, connect

worker = Worker(connect(), poll_max=0.5, sweep_interval=2)

@worker.task("event")
def event(number):
    with open("runs", "a") as file:
        print(number, file=file)
"""


class Site(ExitStack):
    """Queues on one kind of store, and the commands and workers that use them."""

    def __init__(self, folder, new_url):
        super().__init__()
        self._folder = folder
        self._new_url = new_url
        self._urls = {}
        (folder / "app.py").write_text(APP)
        (folder / "runs").touch()

    def queue(self):
        url = self._new_url()
        queue = self.enter_context(connect(url))
        self._urls[id(queue)] = url
        return queue

    def url(self, queue):
        return self._urls[id(queue)]

    def _environment(self, queue):
        return os.environ | {"BUQUET_URL": self.url(queue), "PYTHONPATH": str(REPO)}

    def run(self, queue, *arguments, killed_at=0, ids=()):
        program = [sys.executable, "-m", "tests.integration.mortal_command", str(killed_at)]
        done = subprocess.run(
            [*program, *arguments],
            env=self._environment(queue),
            input="\n".join(ids),
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == (-signal.SIGKILL if killed_at else 0), done.stderr

    def copy(self, source, target, *, killed_at=0):
        self.run(source, "copy", self.url(source), self.url(target), killed_at=killed_at)

    def prune(self, queue, *, killed_at=0):
        queue.store.clock.sleep(3)  # a day, on a server whose times have whole seconds
        self.run(queue, "prune", "--older-than=1s", killed_at=killed_at)

    @contextmanager
    def working(self, queue):
        environment = self._environment(queue)
        with worker_process(environment, "app:worker", "--quiet", folder=self._folder) as worker:
            self.catch_up(queue)
            yield
            worker.terminate()
            assert worker.wait(60) == 0

    def catch_up(self, queue):
        """Wait for a sweep, and until the worker has started whatever was ready."""
        self.run(queue, "sweep", "--full")
        queue.wait([queue.submit("event", "probe", priority=-1).id], timeout=120)

    def runs(self):
        lines = (self._folder / "runs").read_text().split()
        return [int(line) for line in lines if line != "probe"]

    def await_run(self, number):
        await_true(lambda: number in self.runs(), 900)

    def forget_runs(self):
        (self._folder / "runs").write_text("")


@pytest.fixture(params=["sqlite", "postgres", "seaweed"])
def site(request, tmp_path, monkeypatch):
    numbers = count()
    with ExitStack() as stack:
        if request.param == "postgres":
            new_url = stack.enter_context(postgres_server()).create_database
        elif request.param == "seaweed":
            server = request.getfixturevalue("seaweed")
            for name, value in server.env.items():
                monkeypatch.setenv(name, value)
            new_url = server.url
        else:
            new_url = lambda: f"sqlite:///{tmp_path}/{next(numbers)}.db"  # noqa: E731
        yield stack.enter_context(Site(tmp_path, new_url))


def append(queue, numbers, **options):
    calls = [("event", number) for number in numbers]
    return [task.id for task in queue.submit_many(calls, order_key="key", **options)]


def stuck_sequence(queue):
    """Store a task that isn't due, and `TASKS` behind it. Their inputs count from 0."""
    return append(queue, [0], delay=timedelta(hours=1)) + append(queue, range(1, TASKS + 1))


def unfinished(queue):
    tasks = sorted(queue.list("pending"), key=lambda task: sequences.position(task.id))
    return [task.input for task in tasks]


@pytest.mark.parametrize(
    "command",
    [["cancel", "--status=pending"], ["cancel", "--type=event"], ["expire", "-"]],
    ids=str,
)
def test_ending_a_stuck_sequence_starts_none_of_its_tasks(site, command):
    queue = site.queue()
    ids = stuck_sequence(queue)
    with site.working(queue):
        site.run(queue, *command, ids=ids, killed_at=HALFWAY)
        site.catch_up(queue)
        left = unfinished(queue)
        assert 0 < len(left) < TASKS
        assert left == list(range(len(left)))

        site.run(queue, "cancel", "--status=pending", "--limit=1000")
        assert unfinished(queue) == left[:-1000]

        site.run(queue, *command, ids=ids[: len(left) - 1000])
        site.catch_up(queue)

    assert (unfinished(queue), site.runs()) == ([], [])


def test_resubmitted_tasks_run_in_their_order(site):
    queue = site.queue()
    queue.cancel_many(append(queue, range(TASKS)))
    resubmit = ["resubmit", "--status=cancelled"]
    with site.working(queue):
        site.run(queue, *resubmit, "--limit=700")
        site.run(queue, *resubmit, "--limit=2000", killed_at=HALFWAY)
        site.run(queue, *resubmit, killed_at=HALFWAY + 1)
        site.run(queue, *resubmit)
        site.await_run(TASKS - 1)

    # A kill between a write of copies and the archiving of their originals repeats that write.
    assert list(dict.fromkeys(site.runs())) == list(range(TASKS))
    assert len(site.runs()) <= TASKS + 2 * sequences.MAX_TASKS_PER_BATCH


def test_a_prune_keeps_the_cancelled_tasks_between_waiting_ones(site):
    queue = site.queue()
    queue.cancel_many(append(queue, range(-TASKS, 0)))
    ids = stuck_sequence(queue)
    queue.cancel_many(ids[50:-50])
    with site.working(queue):
        site.prune(queue, killed_at=HALFWAY)
        site.prune(queue)
        site.catch_up(queue)
        assert site.runs() == []
        assert sum(task.input < 0 for task in queue.list("cancelled")) < 32

        site.run(queue, "run-now", ids[0])
        site.await_run(TASKS)

    assert site.runs() == [*range(50), *range(TASKS - 49, TASKS + 1)]


def test_a_key_that_was_pruned_and_used_again_is_restored_whole_and_in_order(site):
    queue, backup, restored = site.queue(), site.queue(), site.queue()
    queue.cancel_many(append(queue, range(-TASKS - 500, 0)))
    site.copy(queue, backup)
    site.prune(queue)
    ids = stuck_sequence(queue)
    with site.working(queue):
        site.copy(queue, backup, killed_at=8)  # while it prunes the key's former batches
        site.copy(queue, backup, killed_at=HALFWAY)
        site.run(queue, "run-now", ids[0])
        site.await_run(100)
        site.copy(queue, backup)
    site.prune(backup)
    first = min(task.input for task in backup.list(["pending", "running"]) if task.order_key)
    assert first <= max(site.runs()) + 1
    site.forget_runs()

    with site.working(restored):
        site.copy(backup, restored, killed_at=HALFWAY)
        site.copy(backup, restored)
        append(restored, [TASKS + 1])
        site.await_run(TASKS + 1)

    assert site.runs() == list(range(first, TASKS + 2))
