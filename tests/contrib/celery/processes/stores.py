"""Real stores that a test can take down, and Redis as a result backend."""

import shutil
import socket
import sqlite3
import subprocess
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, closing, contextmanager
from functools import partial
from typing import NamedTuple

import pytest

from tests.support import fault_proxy
from tests.support.postgres import free_port, postgres_server
from tests.support.processes import await_true


class Store(NamedTuple):
    url: str
    variables: dict[str, str]
    outage: Callable[[], AbstractContextManager[None]] | None


@contextmanager
def running_store(request, kind, folder, *, can_fail=False):
    """Yield an empty store of a kind: sqlite, seaweed or postgres."""
    if kind == "sqlite":
        path = folder / "queue.db"
        yield Store(f"sqlite:///{path}", {}, partial(_locked, path))
    elif kind == "postgres":
        with postgres_server() as server:
            yield Store(server.url(), {}, partial(_stopped, server))
    elif can_fail:
        with _behind_proxy(request.getfixturevalue("seaweed")) as store:
            yield store
    else:
        seaweed = request.getfixturevalue("seaweed")
        yield Store(seaweed.url(), seaweed.env, None)


@contextmanager
def _locked(path):
    with closing(sqlite3.connect(path, timeout=30)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        yield


@contextmanager
def _stopped(server):
    server.control("stop", "fast")
    try:
        yield
    finally:
        server.control("start")


@contextmanager
def _behind_proxy(seaweed):
    is_down = threading.Event()

    def answer(exchange):
        refuse = fault_proxy.refuse("503 Service Unavailable")
        return (refuse if is_down.is_set() else fault_proxy.delay(0))(exchange)

    @contextmanager
    def outage():
        is_down.set()
        try:
            yield
        finally:
            is_down.clear()

    with fault_proxy.failing(seaweed, fault_proxy.Fault("outage", answer, 1), seed=1) as proxy:
        yield Store(proxy.server.url(), proxy.server.env, outage)


@contextmanager
def running_redis(folder):
    """Run Redis, and yield its URL as a result backend."""
    if not shutil.which("redis-server"):
        pytest.skip("There is no Redis: install Debian's package redis-server.")
    port = free_port()
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as server:
        try:
            await_true(partial(is_listening, port))
            yield f"redis://127.0.0.1:{port}/0"
        finally:
            server.kill()


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
