"""A short run of the soak: see scripts/soak.py."""

import json
import os
import random
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from buquet import Worker, connect
from scripts.soak import Settings, disturb, report, soak
from scripts.soak_order import OrderedSubmit, RunLog, find_disorder
from tests.support.marks import heavy
from tests.support.postgres import pgbouncer, postgres_server
from tests.support.s3_servers import S3Server


@pytest.fixture
def postgres_url():
    with postgres_server() as server:
        yield server.url()


@pytest.fixture
def pgbouncer_url():
    with postgres_server() as server, pgbouncer(server) as port:
        yield f"postgres://postgres@127.0.0.1:{port}/postgres"


@pytest.mark.parametrize("store", ["sqlite", *map(heavy, ["seaweedfs", "postgres", "pgbouncer"])])
def test_no_task_is_lost_or_ends_twice_whatever_is_done_to_the_workers(
    request: pytest.FixtureRequest, tmp_path: Path, store: str
) -> None:
    environment = dict(os.environ) | {"BUQUET_URL": f"sqlite:///{tmp_path / 'queue.db'}"}
    if store == "seaweedfs":
        server: S3Server = request.getfixturevalue("seaweed")
        environment |= server.env | {"BUQUET_URL": server.url()}
    elif store != "sqlite":
        environment["BUQUET_URL"] = request.getfixturevalue(f"{store}_url")

    with pytest.MonkeyPatch.context() as patch:
        for name, value in environment.items():
            patch.setenv(name, value)
        found = soak(Settings(seconds=8, store=store, seed=3), environment, tmp_path / "log")

    assert found.tasks > 100
    assert (found.lost, found.twice) == ((), ())
    assert found.ordered > 0
    assert found.disorder == ()
    assert found.acts.keys() == {"kills", "stops", "holds"}
    assert found.is_good


def test_a_task_that_ends_only_after_the_wait_counts_as_lost_and_not_as_ended_twice():
    with connect("memory:") as queue:
        task = queue.submit("work")
        herd = Mock(end=lambda: queue.cancel(task.id))

        found = report(queue, [task.id], herd)

    assert (found.lost, found.twice) == ((task.id,), ())


def test_suspended_workers_are_resumed_before_the_soak_waits_for_its_producers():
    resumed, blocked = threading.Event(), threading.Event()
    was_resumed = []

    def submit_behind_a_suspended_workers_lock(*_, **__):
        blocked.set()
        was_resumed.append(resumed.wait(30))
        return []

    queue = Mock(submit_many=submit_behind_a_suspended_workers_lock)
    herd = Mock(chance=random.Random(0), calm=resumed.set)

    while not blocked.is_set():  # a busy machine may not start the producer in time
        resumed.clear()
        disturb(Settings(seconds=0.5, producers=1), herd, queue)

    assert all(was_resumed)


@pytest.fixture
def ordered_tasks():
    """Return two completed tasks with one key, and the version at which each was claimed."""
    claimed_at = {}
    with connect("memory:") as queue:
        submitted = queue.submit_many([("work", 0), ("work", 1)], order_key="a")
        worker = Worker(queue)
        worker.task("work")(lambda _, run: claimed_at.update({run.task.id: run.task.version}))
        worker.drain()
        return [queue.get(task.id) for task in submitted], claimed_at


def read_log(folder, lines):
    path = folder / "runs"
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return RunLog.read(path)


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ("start 0, end 0, start 1, end 1", []),
        ("start 0, start 1, end 0, end 1", ["started before"]),
        ("start 1, end 1, start 0, end 0", ["started before"]),
        ("start 0 lost, start 0, end 0, start 1, end 0 lost, end 1", []),
        ("start 0, start 1 lost, end 0, start 1, end 1", ["started before"]),
        ("start 0, end 0", ["without a logged run"]),
    ],
)
def test_only_a_run_that_has_lost_its_lease_may_overlap_a_later_task(
    ordered_tasks, tmp_path, events, expected
):
    tasks, claimed_at = ordered_tasks
    lines = []
    for event, number, *is_lost in map(str.split, events.split(",")):
        task_id = tasks[int(number)].id
        lines.append([event, task_id, -1 if is_lost else claimed_at[task_id]])

    found = list(find_disorder(tasks, [], read_log(tmp_path, lines)))

    assert len(found) == len(expected)
    assert all(text in each for text, each in zip(expected, found, strict=True))


def test_ordered_tasks_must_be_stored_in_order(ordered_tasks, tmp_path):
    tasks, claimed_at = ordered_tasks
    first, second = claimed_at
    runs = [[event, *claim] for claim in claimed_at.items() for event in ("start", "end")]

    def count(submits):
        return len(list(find_disorder(tasks, submits, read_log(tmp_path, runs))))

    assert count([OrderedSubmit([first, second], 1, 2)]) == 0
    assert count([OrderedSubmit([second], 1, 3), OrderedSubmit([first], 2, 4)]) == 0
    assert count([OrderedSubmit([second], 1, 2), OrderedSubmit([first], 3, 4)]) == 1
    assert count([OrderedSubmit([second, first], 1, 2)]) == 1
