"""Until its process ends, the library works. Then Python cleans up the user's objects as usual."""

import os
import subprocess
import sys

import pytest

from buquet import connect
from tests.support.s3_servers import new_prefix

JOBS = """
import os, weakref
from buquet import Worker, connect

worker = Worker(connect(), threads=1)
report = open("report.txt", "a")

class Buffer:
    def __init__(self):
        self.cycle, self.descriptor = self, os.open("buffer.txt", os.O_WRONLY | os.O_CREAT)
        self.text = b""

    def __del__(self, write=os.write):
        write(self.descriptor, self.text)

buffer = Buffer()

@worker.task("job", isolate=bool(os.environ["ISOLATE"]))
def job(input):
    report.write("closed")
    buffer.text = b"deleted"
    weakref.finalize(buffer, os.mkdir, "finalized")
"""

AFTER_MAIN = """
import atexit, threading
import buquet

def use():
    with buquet.connect() as queue:
        tasks = queue.submit_many([("job", number) for number in range(4)], batch_size=1)
        assert queue.stats().unfinished["job"].ready == 4
        print(len(queue.cancel_many(task.id for task in tasks).cancelled))

def serve():
    threading.main_thread().join()
    use()
    queue, expired = buquet.connect(), threading.Semaphore(0)
    queue.on_expired(lambda task: expired.release())
    worker = buquet.Worker(queue, threads=1, poll_max=0.2, check=False)

    @worker.task("busy")
    def busy(input):
        queue.submit_many([("busy", 1)] * 3, batch_size=1, ttl=0.1)
        print(all(expired.acquire(timeout=20) for _ in range(3)))
        worker.stop()

    queue.submit("busy", max_retries=0)
    worker.run()

atexit.register(use)
threading.Thread(target=serve).start()
"""


def python(*arguments, cwd, **env):
    options = {"cwd": cwd, "env": os.environ | env, "capture_output": True, "text": True}
    return subprocess.run([sys.executable, *arguments], timeout=50, check=True, **options)


@pytest.mark.parametrize(
    ("flags", "isolate"),
    [
        pytest.param([], "", id="worker"),
        pytest.param(["--processes", "1"], "", id="supervised"),
        pytest.param([], "yes", id="isolated"),
    ],
)
def test_the_objects_of_a_handler_are_closed_deleted_and_finalized(tmp_path, flags, isolate):
    (tmp_path / "jobs.py").write_text(JOBS)
    url = f"sqlite:///{tmp_path}/queue.db"
    with connect(url) as queue:
        queue.submit("job")

    command = ("-m", "buquet", "worker", "jobs:worker", "--burst", *flags)
    python(*command, cwd=tmp_path, BUQUET_URL=url, ISOLATE=isolate)

    assert (tmp_path / "report.txt").read_text() == "closed"
    assert (tmp_path / "buffer.txt").read_text() == "deleted"
    assert (tmp_path / "finalized").exists()


def test_a_queue_and_a_worker_can_be_used_after_the_main_thread_has_ended(tmp_path, seaweed):
    env = seaweed.env | {"BUQUET_URL": seaweed.url(new_prefix())}

    done = python("-c", AFTER_MAIN, cwd=tmp_path, **env)

    assert done.stdout.split() == ["4", "True", "4"], done.stderr
