"""A server opens the file, and then C code turns it into a daemon, as `uwsgi --daemonize2` does.

Each process that the daemon forks inherits a connection, but none of its locks.
"""

import subprocess
import sys
from contextlib import closing

import pytest

from buquet.store import open_store

DAEMON = """
import ctypes, fcntl, os, sys
from buquet.store import open_store

fork = ctypes.PyDLL(None).fork
vars(fcntl).pop("F_OFD_SETLKW", None)  # as in some builds of Python
store = open_store(sys.argv[1])
store.put("written/at-import", b"")
parent_is_gone, held_by_parent = os.pipe()
if fork():
    os._exit(0)
os.close(held_by_parent)
os.read(parent_is_gone, 1)

for number in range(3):
    if not fork():
        exec(sys.argv[2])
        store.put(f"written/{number}", b"")
        os._exit(0)  # as if killed: the write is only in the log
    os.wait()
"""  # at its end, the daemon closes the connection too


@pytest.mark.long
@pytest.mark.parametrize(
    "at_first",
    ["", "store.close()", "store = open_store(sys.argv[1])"],
    ids=["writes", "closes", "drops the store"],
)
@pytest.mark.no_wine
def test_no_write_of_a_killed_process_is_lost(tmp_path, at_first):
    url = f"sqlite:///{tmp_path / 'queue.db'}"

    command = [sys.executable, "-c", DAEMON, url, at_first]
    run = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)

    assert run.stderr == ""
    with closing(open_store(url)) as store:
        names = ["at-import", "0", "1", "2"]
        assert [name for name in names if store.get(f"written/{name}") is None] == []
