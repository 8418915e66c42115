"""C code may fork a process without calling Python's hooks."""

import subprocess
import sys
import sysconfig

import pytest

pytestmark = pytest.mark.long

PROGRAM = """
import _imp, ctypes, os, sys
from buquet.store import open_store

def connections():
    return sqlite._pool.lend(lambda connection: connection), s3.client

sqlite = open_store(path=sys.argv[1])
s3 = open_store("s3://bucket", endpoint_url="http://127.0.0.1:9")
inherited = connections()
is_child = ctypes.PyDLL(None).fork() == 0
if is_child and sys.argv[2] == "the child's hooks":
    _imp.acquire_lock()  # which the next call releases
    ctypes.pythonapi.PyOS_AfterFork_Child()
own = connections()
if not is_child:
    os.wait()
print([new is old for new, old in zip(own, inherited)], connections() == own)
"""

CALLED_HOOKS = ["no hooks"]
# Free-threaded Python aborts if the child's hooks are called without those before the fork.
if not sysconfig.get_config_var("Py_GIL_DISABLED"):
    CALLED_HOOKS.append("the child's hooks")


@pytest.mark.parametrize("called", CALLED_HOOKS)
def test_the_child_makes_its_own_connections_once_and_the_parent_keeps_its(tmp_path, called):
    command = [sys.executable, "-c", PROGRAM, tmp_path / "q.db", called]
    printed = subprocess.check_output(command, text=True)

    assert printed.splitlines() == ["[False, False] True", "[True, True] True"]
