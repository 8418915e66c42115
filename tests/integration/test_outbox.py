"""A Flask app on PostgreSQL loses and repeats no task on SeaweedFS while it is being killed."""

import os
import random
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path

import psutil
import pytest
import requests

from buquet import Queue
from tests.support.marks import heavy
from tests.support.postgres import postgres_server
from tests.support.processes import await_true

FLASK = ("flask", "--app", "with_outbox")


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.mark.parametrize("calls", [200, heavy(1000)])
def test_each_committed_call_becomes_one_task(seaweed, stack, tmp_path, calls):
    postgres = stack.enter_context(postgres_server())
    queue = stack.enter_context(Queue(seaweed.store(tmp_path.name)))
    log = stack.enter_context((tmp_path / "log").open("a"))
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    environment = {
        **os.environ,
        **seaweed.env,
        "BUQUET_URL": seaweed.url(tmp_path.name),
        "DATABASE_URL": postgres.url().replace("postgresql", "postgresql+psycopg2"),
        "HOME": str(tmp_path),  # for gunicorn's control socket
    }
    chance = random.Random(calls)
    numbers = count(0, 4)
    is_over = threading.Event()

    def start(*arguments):
        process = subprocess.Popen(
            [sys.executable, "-m", *arguments],
            cwd=Path(__file__).parent / "shop",
            env=environment,
            stderr=log,
            pass_fds=[listener.fileno()],
        )
        stack.enter_context(process)
        stack.callback(process.terminate)
        return process

    def visit():
        while not is_over.is_set():
            with suppress(requests.RequestException):
                address = f"http://127.0.0.1:{listener.getsockname()[1]}/{next(numbers)}"
                requests.get(address, timeout=60)

    def select(query):
        return sorted(map(int, postgres.run(postgres.url(), f"SELECT {query}").split()))

    assert start(*FLASK, "create").wait() == 0
    bind = f"--bind=fd://{listener.fileno()}"
    web = start("gunicorn", "--preload", "--workers=2", "--threads=2", bind, "with_outbox:app")
    workers = [start(*FLASK, "buquet", "worker") for _ in range(2)]

    with ThreadPoolExecutor() as pool, ExitStack() as traffic:
        traffic.callback(is_over.set)
        for _ in range(4):
            pool.submit(visit)
        for goal in [*sorted(chance.sample(range(1, calls), calls // 25)), calls]:
            await_true(lambda goal=goal: select("count(*) FROM orders")[0] >= goal, 120)
            with suppress(psutil.NoSuchProcess, IndexError):  # gunicorn is replacing its processes
                chance.choice(psutil.Process(web.pid).children()).kill()
            if goal % 3 == 0:
                workers.pop(0).kill()
                workers.append(start(*FLASK, "buquet", "worker"))
    await_true(lambda: not select("id FROM buquet_outbox"), 300)

    stored = sorted(task.input["number"] for task in queue.list(limit=None))
    assert stored == select("number FROM orders")
    await_true(lambda: "from the outbox" in (tmp_path / "log").read_text())  # the kills left rows
