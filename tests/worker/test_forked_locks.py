"""A forked child does not wait for a lock that another thread of its parent held."""

import os
import signal
import threading

import pytest
from prometheus_client import generate_latest

from buquet import connect
from buquet.concurrency.shield import shielded
from buquet.events import metrics
from buquet.process import stderr

pytestmark = pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")


def finishes_in_child(act):
    pid = os.fork()
    if pid == 0:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(30)
        try:
            act()
            os._exit(0)
        finally:
            os._exit(1)
    return os.waitpid(pid, 0)[1] == 0


@pytest.mark.parametrize("name", ["log", "store", "shield"])
def test_a_child_logs_and_submits(name, capfd):
    queue = connect("memory:")
    lock = {"log": stderr, "store": queue.store, "shield": shielded()}[name]._lock
    held, done = threading.Event(), threading.Event()

    def hold():
        with lock:
            held.set()
            done.wait()

    threading.Thread(target=hold).start()
    held.wait()
    try:
        assert finishes_in_child(lambda: (stderr.write("line\n"), queue.submit("mail")))
    finally:
        done.set()


def test_a_child_that_is_forked_during_a_scrape_counts(monkeypatch):
    held, done = threading.Event(), threading.Event()

    class Slow(dict):
        def copy(self):  # prometheus_client calls it under the metric's lock
            held.set()
            done.wait(0.3)
            return {}

    monkeypatch.setattr(metrics._REQUESTS, "_metrics", Slow())
    scrape = threading.Thread(target=generate_latest)
    scrape.start()
    assert held.wait(30)

    assert finishes_in_child(lambda: metrics.count_request("get"))
    scrape.join()
