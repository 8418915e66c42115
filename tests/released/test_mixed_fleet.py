"""Real workers of the last release and of this code share a queue while they are killed."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from datetime import timedelta
from itertools import groupby, pairwise

import pytest

from buquet import connect
from buquet.core import keys
from tests.released import RELEASES, typed_app
from tests.released.code import ROOT, released_package
from tests.released.snapshots import LARGE
from tests.support.marks import heavy
from tests.support.postgres import postgres_server
from tests.support.processes import await_true, worker_process

APP = "tests.released.fleet_app"
THREADS = 8
PATIENCE_SECONDS = 120


class Fleet(ExitStack):
    """Runs `fleet_app` in the versions "old" and "new". On exit, it kills the workers."""

    def __init__(self, folder, variables):
        super().__init__()
        self.folder = folder
        self._variables = variables
        self._packages = {"old": released_package(RELEASES[-1]), "new": ROOT}
        self._workers = {}
        endpoint = variables.get("BUQUET_ENDPOINT_URL")
        options = {"endpoint_url": endpoint} if endpoint else {}
        self.queue = self.enter_context(connect(variables["BUQUET_URL"], **options))
        self.ordered_names = []

    def _environment(self, version):
        package = self._packages[version]
        return (
            os.environ
            | self._variables
            | {
                "VERSION": version,
                "PACKAGE": str(package),
                "PYTHONPATH": f"{package}{os.pathsep}{ROOT}",
            }
        )

    def call(self, version, function, *arguments):
        program = (
            f"import json, sys, {APP} as app; print(json.dumps(app.{function}(*sys.argv[1:])))"
        )
        command = [sys.executable, "-c", program, *arguments]
        printed = subprocess.check_output(command, env=self._environment(version), cwd=self.folder)
        return json.loads(printed)

    def submit(self, wave):
        """Submit from both versions. Return the ids by name, for each producer."""
        submits = [self.call(version, "submit", wave) for version in self._packages]
        self.ordered_names += [name for ids in submits for name in ids if name.startswith(wave)]
        return submits

    def start(self, version):
        process = worker_process(
            self._environment(version), f"{APP}:worker", "--quiet", folder=self.folder
        )
        worker = self._workers[version] = self.enter_context(process)

        def has_registered():
            assert worker.poll() is None, "The worker has exited."
            return worker.pid in {record.pid for record in self.queue.workers()}

        await_true(has_registered, PATIENCE_SECONDS)

    def kill(self, version):
        self._workers[version].kill()
        self._workers[version].wait()

    def block(self, version):
        (self.folder / f"{version}.blocked").touch()

    def unblock(self, version):
        (self.folder / f"{version}.blocked").unlink()

    def started(self, version, task_ids):
        """Return those of some tasks whose handlers a version has started."""
        return {each for each in task_ids if (self.folder / f"{each}.{version}.started").exists()}

    def wait(self, task_ids):
        return self.queue.wait(task_ids, timeout=PATIENCE_SECONDS)


@pytest.fixture(params=["sqlite", heavy("postgres"), heavy("seaweed")])
def fleet(request, tmp_path, url):
    with ExitStack() as stack:
        variables = {"BUQUET_URL": url}
        if request.param == "postgres":
            variables["BUQUET_URL"] = stack.enter_context(postgres_server()).url()
        elif request.param == "seaweed":
            server = request.getfixturevalue("seaweed")
            variables = server.env | {
                "BUQUET_URL": server.url(),
                "BUQUET_ENDPOINT_URL": server.endpoint,
            }
        yield stack.enter_context(Fleet(tmp_path, variables))


def ids_of(submits):
    return sorted({task_id for ids in submits for task_id in ids.values()})


def tenant_labels(queue):
    entries = (keys.parse_entry(each.key) for each in queue.store.list(keys.READY))
    return {entry.tenant for entry in entries if entry and entry.tenant}


def await_reschedule(fleet, task_id, count):
    await_true(lambda: fleet.queue.get(task_id).reschedule_count == count, PATIENCE_SECONDS)


def kill_and_take_over(fleet, victim, survivor):
    """Kill a worker during its tasks, and let the other version finish. Return the submits."""
    fleet.block(victim)
    submits = fleet.submit(f"kill-{victim}")
    task_ids = ids_of(submits)
    first_ordered = submits[0][f"kill-{victim} old 0"]
    await_true(lambda: len(fleet.started(victim, task_ids)) == THREADS, PATIENCE_SECONDS)
    interrupted = fleet.started(victim, task_ids)
    assert first_ordered in interrupted
    assert len(tenant_labels(fleet.queue)) == 2, "Both producers must give a tenant the same label."
    paused = fleet.call(victim, "begin")

    fleet.start(survivor)
    await_true(lambda: fleet.started(survivor, task_ids), PATIENCE_SECONDS)
    fleet.kill(victim)
    fleet.wait(task_ids)
    fleet.unblock(victim)

    assert fleet.started(survivor, interrupted) == interrupted
    assert all(fleet.queue.get(task_id).lost_count for task_id in interrupted)
    assert fleet.wait([paused["briefly-paused"]])[0].output["by"] == survivor
    assert fleet.queue.get(paused["paused"]).attempt == 0
    return submits


def work_together(fleet):
    """Let both workers run tasks of the same submits at the same time. Return the submits."""
    versions = ("old", "new")
    for version in versions:
        fleet.block(version)
    submits = fleet.submit("together")
    task_ids = ids_of(submits)
    await_true(lambda: all(fleet.started(each, task_ids) for each in versions), PATIENCE_SECONDS)
    for version in versions:
        fleet.unblock(version)
    fleet.wait(task_ids)
    return submits


def assert_finished_once_and_whole(queue, ids):
    tasks = {name: queue.get(task_id) for name, task_id in ids.items()}
    for name, task in tasks.items():
        final_statuses = [each.status for each in task.history if each.status.is_final]
        assert final_statuses == ["expired" if name == "late" else "completed"], name
        if name != "late" and task.name in ("plain", "limited", "row"):
            assert task.output["input"] == task.input
    assert tasks["large"].input == LARGE
    assert tasks["typed"].output == repr([typed_app.UNANNOTATED, typed_app.ANN])
    assert typed_app.pack.result(tasks["bytes"]) == typed_app.BYTES + b"|a"


def assert_schedule_ran_once_for_each_time(fleet, name):
    runs = [run for run in fleet.queue.list(task_type="tick") if run.input == name]
    interval = timedelta(seconds=10)
    until = max(fleet.queue.now(), min(run.scheduled_for for run in runs) + interval)
    due = fleet.wait([run.id for run in runs if run.scheduled_for <= until])
    times = sorted(run.scheduled_for for run in due)
    assert {run.status for run in due} == {"completed"}
    assert {later - earlier for earlier, later in pairwise(times)} == {interval}


def test_nothing_is_lost_or_out_of_order_while_both_versions_are_killed(fleet):
    queue = fleet.queue
    # As in an upgrade, the old version creates the queue.
    relay = queue.get(fleet.call("old", "submit_relay"))
    fleet.start("old")
    await_reschedule(fleet, relay.id, 1)

    waves = [kill_and_take_over(fleet, victim="old", survivor="new")]
    queue.run_now(relay.id)
    await_reschedule(fleet, relay.id, 2)
    waves.append(kill_and_take_over(fleet, victim="new", survivor="old"))
    queue.run_now(relay.id)
    [relay] = fleet.wait([relay.id])
    fleet.start("new")
    waves.append(work_together(fleet))

    assert relay.result() == [LARGE, ["old", "new", "old"]]
    for of_old, of_new in waves:
        assert of_old["unique"] == of_new["unique"]
        assert_finished_once_and_whole(queue, of_old)
        assert_finished_once_and_whole(queue, of_new)
    # Each run logs its start and its end, so an overlap or a late rerun would split a group.
    logged_names = (fleet.folder / "order.log").read_text().splitlines()
    assert [name for name, _ in groupby(logged_names)] == fleet.ordered_names
    for version in ("old", "new"):
        assert_schedule_ran_once_for_each_time(fleet, version)
    task_ids = [task_id for submits in waves for task_id in ids_of(submits)]
    assert fleet.call("old", "read", *task_ids) == fleet.call("new", "read", *task_ids)
