"""Chains with chords give the right results, although workers are killed and the store fails."""

import os
import signal
from collections import Counter
from contextlib import ExitStack

import pytest

from tests.contrib.celery.processes.projects import Project
from tests.contrib.celery.processes.stores import running_redis, running_store
from tests.support.marks import heavy

pytestmark = pytest.mark.long

TRAPS = (
    "first_step",
    "sent_multiply",  # the header is half sent
    "sent_chord_unlock",
    "ran_begin",
    "part",
    "ran_multiply",  # a backend that counts parts would have counted this one
    "sent_collect",  # the join has sent the body
    "body",
    "sent_finish",
    "ran_finish",
)
"""Where each kill finds a task. The worker's other tasks are wherever they happen to be."""

WHOLE_WORKER_TRAPS = ("first_step", "ran_begin", "ran_multiply", "sent_collect", "ran_finish")
"""At these the whole worker is killed, and at the others only the trapped child of its pool."""

CHAINS_PER_KILL = 5
CHAIN_COUNT = CHAINS_PER_KILL * len(TRAPS)


class Workflows:
    """Sends chains to the app `workflows`, and kills the processes that run them."""

    def __init__(self, project, options):
        self.project = project
        self._options = options
        self._result_ids = []
        self._killed_ids = []
        self.worker = project.start_celery("worker", *options)

    def set_trap(self, place, label="kill"):
        name = f"trap-{place}-{label}"
        (self.project.folder / name).touch()
        return name

    def send_chains(self):
        for _ in range(CHAINS_PER_KILL):
            self._result_ids.append(self.project.send(f"workflow({len(self._result_ids)})"))

    def kill_trapped(self, trap, *, whole_worker):
        trapped = self.project.await_event("trapped", trap=trap)
        self._killed_ids.append(trapped["id"])
        if whole_worker:
            self.worker.kill_with_children()
            self.worker = self.project.start_celery("worker", *self._options)
        else:
            os.kill(trapped["pid"], signal.SIGKILL)

    def kill_at_each(self, places):
        for place in places:
            trap = self.set_trap(place)
            self.send_chains()
            self.kill_trapped(trap, whole_worker=place in WHOLE_WORKER_TRAPS)

    def check_results(self):
        results = [self.project.await_result(each) for each in self._result_ids]
        assert results == [("SUCCESS", expected_value(number)) for number in range(CHAIN_COUNT)]
        self.project.await_idle()
        tasks = [task for task in self.project.queue.list() if task.name != "celery.note"]
        assert {task.status for task in tasks} == {"completed"}
        # A task that runs again must not send the rest of its chain a second time.
        assert Counter(task.name for task in tasks if task.name != "celery.chord_unlock") == {
            "workflows.begin": CHAIN_COUNT,
            "workflows.multiply": 3 * CHAIN_COUNT,
            "workflows.collect": CHAIN_COUNT,
            "workflows.finish": CHAIN_COUNT,
        }
        lost_ids = {celery_id_of(task) for task in tasks if task.retry_count}
        assert len(self._killed_ids) == len(TRAPS)
        assert lost_ids >= set(self._killed_ids)


def expected_value(number):
    return {"number": number, "parts": [(number * 1000 + 1) * factor for factor in (1, 2, 3)]}


def celery_id_of(task):
    return task.input["request"]["id"]


@pytest.mark.parametrize(
    ("kind", "backend", "options"),
    [
        ("sqlite", "redis", "-c4"),
        heavy("sqlite", "queue", "-c4"),
        heavy("sqlite", "file", "-c2"),
        heavy("seaweed", "queue", "-c4"),
        heavy("postgres", "queue", "-c4"),
        heavy("postgres", "redis", "-c4"),
    ],
)
def test_ten_kills_lose_no_chain_or_chord(request, tmp_path, kind, backend, options):
    with ExitStack() as stack:
        store = stack.enter_context(running_store(request, kind, tmp_path))
        variables = store.variables.copy()
        if backend == "redis":
            variables["RESULT_BACKEND"] = stack.enter_context(running_redis(tmp_path))
        elif backend == "file":
            (tmp_path / "results").mkdir()
            variables["RESULT_BACKEND"] = f"file://{tmp_path / 'results'}"
        project = stack.enter_context(Project(tmp_path, "workflows", store.url, **variables))
        workflows = Workflows(project, options.split())

        workflows.kill_at_each(TRAPS)

        workflows.check_results()


@pytest.mark.parametrize("kind", ["postgres", heavy("seaweed"), heavy("sqlite")])
def test_ten_kills_and_a_store_outage_lose_no_chain_or_chord(request, tmp_path, kind):
    with (
        running_store(request, kind, tmp_path, can_fail=True) as store,
        Project(tmp_path, "workflows", store.url, **store.variables) as project,
    ):
        workflows = Workflows(project, ["-c2"])
        workflows.kill_at_each(TRAPS[1:5])
        survivor = workflows.set_trap("first_step", "outage")
        victim = workflows.set_trap("first_step")
        workflows.send_chains()
        project.await_event("trapped", trap=survivor)
        project.await_event("trapped", trap=victim)

        with store.outage():
            workflows.kill_trapped(victim, whole_worker=False)
            project.open_gate(survivor)
            # The task has tried to send its chord, and the store's own retries are used up.
            workflows.worker.await_log("The task is waiting for the store")
        workflows.kill_at_each(TRAPS[5:])

        workflows.check_results()
