"""A small program beside each child, which kills it and its subprocesses if the worker dies.

A thread of the child can't do that while C code holds the GIL, and Linux's parent-death signal
would spare the subprocesses. The guard polls, since a fork of the worker would keep a pipe open.
It is run as a file and imports nothing of buquet, to start fast and stay small.
"""

import os
import signal
import sys
import time
from contextlib import suppress

PARENT_CHECK_SECONDS = 0.25


def kill(child: int, guard: int) -> None:
    """Kill a child and both its process groups: that of its attempt, and the guard's."""
    for target in (child, -child, -guard):
        with suppress(ProcessLookupError, PermissionError):  # macOS refuses a group of zombies
            os.kill(target, signal.SIGKILL)


if __name__ == "__main__":
    worker_pid, child_pid = map(int, sys.argv[1:])
    while os.getppid() == worker_pid:
        time.sleep(PARENT_CHECK_SECONDS)  # noqa: TID251 -- a Clock would import buquet
    kill(child_pid, os.getpid())
