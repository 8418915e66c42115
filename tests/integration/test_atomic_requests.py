"""Under gunicorn with ATOMIC_REQUESTS, each committed submit runs once, and after its commit."""

import os
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from functools import partial
from itertools import product
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import requests

from buquet import Queue, connect
from buquet.core import sequences
from buquet.store.names import url_of
from tests.support.marks import heavy
from tests.support.postgres import postgres_server
from tests.support.processes import REPO, await_true

ENDINGS = ("commit", "rollback", "kill", "callback") * 2
KINDS = ("plain", "unique", "ordered", "dependent", "first", "second")


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def site(store, request, stack, tmp_path):
    """Start the site and its worker. Return their database server, queue and address."""
    postgres = stack.enter_context(postgres_server())
    postgres.run(postgres.url(), "CREATE TABLE orders (number int)")
    environment = os.environ | {"PYTHONPATH": str(REPO), "HOME": str(tmp_path)}
    environment |= {"PGHOST": "127.0.0.1", "PGPORT": str(postgres.port), "PGUSER": "postgres"}
    if store == "seaweed":
        seaweed = request.getfixturevalue("seaweed")
        environment |= {**seaweed.env, "BUQUET_URL": seaweed.url(tmp_path.name)}
        queue = stack.enter_context(Queue(seaweed.store(tmp_path.name)))
    else:
        url = postgres.create_database() if store == "postgres" else f"sqlite:///{tmp_path}/q.db"
        environment["BUQUET_URL"] = url
        queue = stack.enter_context(connect(url))
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))

    def start(*arguments):
        process = subprocess.Popen(
            [sys.executable, "-m", *arguments],
            cwd=Path(__file__).parent / "shop",
            env=environment,
            pass_fds=[listener.fileno()],
        )
        stack.enter_context(process)
        stack.callback(process.terminate)
        return process

    assert start("atomic_requests", "migrate").wait(120) == 0
    start("gunicorn", "--preload", f"--bind=fd://{listener.fileno()}", "atomic_requests")
    start("atomic_requests", "buquet", "worker")
    await_true(queue.workers, 120)
    return postgres, queue, f"http://127.0.0.1:{listener.getsockname()[1]}"


def outbox_size(postgres):
    return int(postgres.run(postgres.url(), "SELECT count(*) FROM buquet_outbox"))


@pytest.mark.parametrize("store", [heavy("sqlite"), "postgres", heavy("seaweed")])
def test_committed_submits_survive_kills_and_failing_callbacks(site):
    postgres, queue, address = site
    for order, ending in enumerate(ENDINGS):
        with suppress(requests.RequestException):
            requests.get(f"{address}/{order}/{ending}", timeout=120)
    await_true(lambda: not outbox_size(postgres), 120)

    tasks = queue.wait([task.id for task in queue.list(limit=None)], timeout=120)
    committed = [order for order, ending in enumerate(ENDINGS) if ending != "rollback"]
    found = sorted((task.input["order"], task.input["kind"]) for task in tasks)
    assert found == sorted(product(committed, KINDS))
    assert {(task.output, task.attempt) for task in tasks} == {(True, 1)}
    ordered = sorted(
        (task for task in tasks if task.order_key), key=lambda task: sequences.position(task.id)
    )
    assert [task.input["order"] for task in ordered] == committed


@pytest.mark.parametrize("store", ["postgres"])
def test_a_view_returns_the_id_of_any_task_even_while_the_store_is_down(site):
    postgres, queue, address = site
    name = urlsplit(url_of(queue.store)).path.lstrip("/")
    run = partial(postgres.run, postgres.url())

    def export(order):
        return requests.get(f"{address}/{order}/export", timeout=120).json()

    id_by_kind_by_order = {1: export(1)}
    run(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
    run(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{name}'")
    id_by_kind_by_order[2] = export(2)
    assert outbox_size(postgres) == 5
    run(f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")
    await_true(lambda: not outbox_size(postgres), 120)

    for order, id_by_kind in id_by_kind_by_order.items():
        for kind, task_id in id_by_kind.items():
            task = queue.wait(task_id, timeout=120)
            assert (task.input, task.output) == ({"order": order, "kind": kind}, True)
