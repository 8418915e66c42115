"""A lock that a signal can't leave held."""

from __future__ import annotations

import _thread
import sys
import threading

if sys.version_info < (3, 14):
    InterruptibleLock = threading.RLock
else:

    class InterruptibleLock(_thread.RLock):
        """A reentrant lock for `with`.

        Python 3.14 handles signals when an `__enter__` written in C returns, before the block is
        guarded. It does not when one written in Python returns. `__exit__` must stay in C.
        """

        def __enter__(self) -> bool:
            """Take the lock, or leave it as it was."""
            before = self._recursion_count()
            try:
                return self.acquire()
            except BaseException:
                if self._recursion_count() > before:
                    self.release()
                raise
