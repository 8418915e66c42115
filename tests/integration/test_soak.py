"""A short run of the soak: see scripts/soak.py."""

from __future__ import annotations

import os
import random
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from buquet import connect
from scripts.soak import Settings, disturb, report, soak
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
