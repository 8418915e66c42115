"""A child starts no worker, even if a module that it imports runs one in a thread."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.long

SITE = """
import os, threading
from buquet import Worker, connect

worker = Worker(connect("sqlite:///queue.db"), threads=1)

@worker.task("look", isolate=True)
def look(input):
    worker.start()
    thread.join(30)
    return thread.is_alive(), len(worker.queue.workers())

thread = threading.Thread(target=worker.run, daemon=True)
os.environ["DEPTH"] = os.environ.get("DEPTH", "") + "."
if len(os.environ["DEPTH"]) < 3:  # so that a failure does not fill the machine
    thread.start()
"""

MAIN = """
from shop import thread, worker
print(worker.queue.wait(worker.queue.submit("look", max_retries=0).id, timeout=40).output)
worker.stop()
thread.join()
"""


def test_a_worker_in_a_thread_stays_the_only_one(tmp_path):
    (tmp_path / "shop.py").write_text(SITE)

    output = subprocess.check_output(
        [sys.executable, "-c", MAIN], cwd=tmp_path, stderr=subprocess.STDOUT, text=True, timeout=60
    )

    assert output == "[False, 1]\n"
