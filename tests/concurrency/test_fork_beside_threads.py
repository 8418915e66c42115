"""A fork waits for threads that may hold a lock of OpenSSL, on which the child would hang."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.long

PREAMBLE = """
import os, threading
from contextlib import suppress
from buquet import StoreError
from buquet.concurrency import fork
from buquet.concurrency.threads import call_in_thread, new_thread
from buquet.store import open_store

fork.MAX_HOLD_SECONDS = 3600
has_begun, is_forking, has_ended = (threading.Event() for _ in range(3))
os.register_at_fork(before=is_forking.set)

def use_openssl(*_, **__):
    has_begun.set()
    is_forking.wait()
    threading.Event().wait(0.2)
    has_ended.set()

def fail(*_, **__):
    use_openssl()
    raise OSError

def get_from(store):
    with suppress(StoreError, OSError):
        store.get("key")
"""

FORK = """
new_thread(work, name="work").start()
has_begun.wait()
if os.fork() == 0:
    print(has_ended.is_set(), flush=True)
else:
    os.wait()
os._exit(0)
"""

ENDING_THREAD = """
class Cleanup:
    __del__ = use_openssl

local = threading.local()
fork.expect_forks_beside_threads()

def work():
    local.cleanup = Cleanup()
"""

THREAD_THAT_ANOTHER_HAS_OVERTAKEN = f"""
{ENDING_THREAD}
new_thread(work, name="first").start()
has_begun.wait()
later = new_thread(int, name="later")
later.start()
later.join(0.1)
work = int
"""

S3_REQUEST = """
store = open_store("s3://bucket", endpoint_url="http://127.0.0.1:9")
store.client.meta.events.register("before-send", fail)
work = lambda: get_from(store)
"""

POSTGRES_HANDSHAKE = """
from buquet.store.postgres.connection import Connection

Connection.connect = fail
store = open_store("postgresql://127.0.0.1:9/shop")
work = lambda: get_from(store)
"""

ERRBACK_THAT_USES_THE_STORE = """
from contextvars import copy_context

def request():
    with fork.holding_off_forks():
        has_ended.set()

def work():
    with fork.holding_off_forks():
        has_begun.set()
        is_forking.wait()
        threading.Event().wait(0.2)
        call_in_thread(copy_context().run, request, name="ring").result()
"""


@pytest.mark.parametrize(
    "work",
    [
        pytest.param(ENDING_THREAD, id="an ending thread"),
        pytest.param(THREAD_THAT_ANOTHER_HAS_OVERTAKEN, id="the earlier of two ending threads"),
        pytest.param(S3_REQUEST, id="a request to S3"),
        pytest.param(POSTGRES_HANDSHAKE, id="a handshake with PostgreSQL"),
        pytest.param(ERRBACK_THAT_USES_THE_STORE, id="an errback's own request"),
    ],
)
def test_a_fork_waits_for(work):
    command = [sys.executable, "-c", PREAMBLE + work + FORK]

    assert subprocess.check_output(command, text=True, timeout=120) == "True\n"
