import io
import os
import subprocess
import sys
from contextlib import suppress
from types import SimpleNamespace

import pytest

from buquet.concurrency.user_code import flush_output


class Stream(io.StringIO):
    flushes = 0

    def seekable(self):
        return False

    def flush(self):
        self.flushes += 1


@pytest.mark.no_wine
def test_a_pipe_that_nobody_reads_is_not_flushed_but_other_streams_are(monkeypatch):
    stalled, other = Stream(), Stream()
    monkeypatch.setattr(sys, "stdout", stalled)
    monkeypatch.setattr(sys, "stderr", other)
    reader, writer = os.pipe()
    stalled.fileno = lambda: writer
    os.set_blocking(writer, False)

    flush_output()
    with suppress(BlockingIOError):
        while True:
            os.write(writer, bytes(4096))
    flush_output()
    os.close(reader)
    os.close(writer)

    assert (stalled.flushes, other.flushes) == (1, 2)


def test_the_stream_behind_an_adapter_is_flushed_in_its_place(monkeypatch):
    original, log = Stream(), Stream()
    monkeypatch.setattr(sys, "__stdout__", original)
    monkeypatch.setattr(sys, "stdout", SimpleNamespace(flush=log.flush))

    flush_output()

    assert (original.flushes, log.flushes) == (1, 0)


FORKS_DURING_A_FLUSH = """
import io, os, sys, threading, time
from buquet.concurrency.user_code import flush_output

is_flushing = threading.Event()

class Slow(io.StringIO):
    def flush(self):
        is_flushing.set()
        time.sleep(0.3)
        is_flushing.clear()

sys.stdout = Slow()
threading.Thread(target=flush_output).start()
is_flushing.wait(30)
os._exit(os.waitstatus_to_exitcode(os.wait()[1]) if os.fork() else is_flushing.is_set())
"""


@pytest.mark.long
@pytest.mark.no_wine
def test_no_child_is_forked_in_the_middle_of_a_flush():
    assert subprocess.call([sys.executable, "-c", FORKS_DURING_A_FLUSH], timeout=60) == 0


STUCK_FLUSH = """
import io, os, sys, threading
from buquet.concurrency.user_code import flush_output

is_stuck = threading.Event()

class Stuck(io.StringIO):
    def flush(self):
        is_stuck.set()
        threading.Event().wait()

sys.stdout = Stuck()
threading.Thread(target=flush_output).start()
is_stuck.wait()
sys.stdout = sys.__stdout__
flush_output()
os.fork()
os._exit(0)
"""


@pytest.mark.long
@pytest.mark.no_wine
def test_a_flush_that_is_stuck_stops_no_other_flush_and_no_fork():
    assert subprocess.call([sys.executable, "-c", STUCK_FLUSH], timeout=30) == 0
