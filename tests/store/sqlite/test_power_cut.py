"""No acknowledged task is lost in a simulated power cut after any commit.

A preloaded library copies each file when SQLite syncs it, so these tests see what is really on
disk. They assume that a synced file's name is on disk too.
"""

import json
import os
import shutil
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from buquet import Queue, Sweeper, TaskStatus
from buquet.store.sqlite import SqliteStore
from buquet.testing import FakeClock
from tests.store.sqlite.files import python, query
from tests.store.sqlite.power_cuts import DATABASE, MIB, new_worker, outcome_of

pytestmark = [pytest.mark.long, pytest.mark.no_wine]

ROOT = Path(__file__).parents[3]

VERSION_WITH_WAL_RESET_BUG = (3, 40, 1)
VERSION_WITHOUT_WAL_RESET_BUG = (3, 53, 0)


@pytest.fixture(scope="module")
def sync_library(tmp_path_factory):
    if sys.platform != "linux" or not shutil.which("gcc"):
        pytest.skip("Observing syncs needs Linux and gcc.")
    library = tmp_path_factory.mktemp("syncs") / "syncs.so"
    source = Path(__file__).with_name("syncs.c")
    subprocess.run(["gcc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    return library


@pytest.fixture
def folder(tmp_path):
    """A folder that is removed afterwards, because pytest would keep hundreds of megabytes."""
    path = tmp_path / "files"
    path.mkdir()
    yield path
    shutil.rmtree(path)


def run_workload(sync_library, folder, name, arguments, **variables):
    # The tests of an old SQLite preload that version, and the child must use it too.
    variables["LD_PRELOAD"] = f"{sync_library} {os.environ.get('LD_PRELOAD', '')}"
    variables["PYTHONPATH"] = str(ROOT)
    command = ["-m", "tests.store.sqlite.power_cuts", name, json.dumps(arguments)]
    run = python(*command, cwd=folder, env=os.environ | variables)
    assert run.returncode == 0, run.stderr
    return json.loads(run.stdout)


def record_cuts(sync_library, folder, **arguments):
    synced = folder / "synced"
    synced.mkdir()
    return run_workload(sync_library, folder, "record_cuts", arguments, SYNCED_FOLDER=str(synced))


def assert_survives(folder, cut):
    # Cuts share files through hard links, so recovering one in place would change the others.
    restarted = shutil.copytree(folder / cut["folder"], folder / f"after-{cut['folder']}")
    clock = FakeClock(datetime.now(UTC))
    store = SqliteStore(restarted / DATABASE, clock=clock)
    with Queue(store) as queue:
        assert query(store.path, "PRAGMA integrity_check") == [("ok",)]
        assert_promises_hold(queue, store, cut["promises"])
        run_remaining_tasks(queue, clock)
        for task in queue.list(limit=None):
            assert task.status in allowed_statuses(task), f"{task} is stuck in {cut['folder']}."
    store.close()
    shutil.rmtree(restarted)


def assert_promises_hold(queue, store, promises):
    tasks = {task.id: task for task in queue.list(limit=None)}
    for kind, name, value in promises:
        match kind:
            case "submitted":
                assert name in tasks, "A submitted task is lost."
                assert len(queue.get(name).input) == value
            case "finished":
                assert outcome_of(queue.get(name)) == value, "A reported outcome is lost."
            case "written":
                stored = store.get(name)
                assert stored is not None, "A durable change of a group is lost."
                assert stored.etag == value
    assert store.get("group/refused") is None


def run_remaining_tasks(queue, clock):
    """Run a new worker and sweeps, for long enough to recover the tasks of the dead worker."""
    worker = new_worker(queue)
    sweeper = Sweeper(queue)
    for _ in range(3):
        clock.advance(timedelta(minutes=4))
        sweeper.sweep_once()
        worker.drain(retries=True)


def allowed_statuses(task):
    if task.task_type == "fail":
        return {TaskStatus.FAILED}
    if task.input in ("unwanted", "cancelled with its dependency"):
        return {TaskStatus.CANCELLED, TaskStatus.COMPLETED}  # the cut may precede the cancellation
    return {TaskStatus.COMPLETED}


@pytest.mark.parametrize(
    "sqlite_version",
    [VERSION_WITHOUT_WAL_RESET_BUG, VERSION_WITH_WAL_RESET_BUG],
    ids=["checkpoints in two steps", "checkpoints under the write lock"],
)
def test_no_acknowledged_task_is_lost_in_a_power_cut_after_any_commit(
    sync_library, folder, sqlite_version
):
    cuts = record_cuts(sync_library, folder, sqlite_version=sqlite_version)

    for cut in cuts:
        assert_survives(folder, cut)
    last_database = folder / cuts[-1]["folder"] / DATABASE
    assert last_database.stat().st_size > MIB, "The workload has caused no checkpoint."


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("no commit is durable", "A submitted task is lost"),
        ("no result is durable", "A reported outcome is lost"),
    ],
)
def test_power_cut_reveals_commits_that_skip_their_sync(sync_library, folder, fault, message):
    cuts = record_cuts(sync_library, folder, fault=fault)

    with pytest.raises(AssertionError, match=message):  # noqa: PT012 -- any cut may fail
        for cut in cuts:
            assert_survives(folder, cut)


def test_chain_takes_about_two_syncs_per_link(sync_library, folder):
    length = 200  # enough that creating the file and starting the worker hardly count

    sync_count = run_workload(sync_library, folder, "count_syncs_of_chain", {"length": length})

    # Each submit needs a sync, so a lower count would mean that the library misses some.
    assert 1 <= sync_count / length <= 2.2
