"""A store that fails or crashes where a test wants it to."""

import builtins
import threading
from collections.abc import Callable, Iterable
from datetime import datetime

from attrs import frozen

from buquet.clock import Clock
from buquet.core.keys import DOORBELL
from buquet.store import Change, Conflict, Listed, Store, Stored
from buquet.store.base import PAGE, commit_in_steps, with_defaults


class Crash(BaseException):
    """Simulates the death of the process. `except Exception` doesn't catch it."""


@frozen
class Call:
    """One call that reached the store."""

    op: str
    """`get`, `put`, `delete` or `list`."""
    key: str
    """The key, or the prefix of a listing; of a delete, the first key."""


@frozen
class Fault:
    """The error to inject at one call."""

    error: BaseException
    takes_effect: bool
    """Whether the call takes effect before the error."""


class FaultyStore(Store):
    """Wraps a store so that your test can make chosen calls fail.

    Calls are numbered from 1, and each step of a commit counts as a separate call. Reading the
    time, `flush` and `close` aren't counted. Nor are doorbell requests, which depend on timing.
    After a simulated crash, every further call raises `Crash` too, as if the process were dead.

    Example:
        >>> from buquet.store import MemoryStore
        >>> store = FaultyStore(MemoryStore())
        >>> store.die_after(1)
        >>> store.put("key", b"")
        Traceback (most recent call last):
        buquet.testing.faults.Crash
        >>> store.calls
        [Call(op='put', key='key')]
    """

    def __init__(self, store: Store) -> None:
        self.store = store = with_defaults(store)
        self.clock: Clock = store.clock
        self.shares_commits = store.shares_commits
        self.give_up_after = store.give_up_after
        self.calls: list[Call] = []
        self.is_dead = False
        self._faults: dict[int, Fault] = {}
        self._lock = threading.RLock()

    def die_before(self, n: int) -> None:
        """Simulate a crash at store call number `n`, before that call takes effect."""
        self._faults[n] = Fault(Crash(), takes_effect=False)

    def die_after(self, n: int) -> None:
        """Crash after call `n` has taken effect."""
        self._faults[n] = Fault(Crash(), takes_effect=True)

    def fail_before(self, n: int, error: Exception) -> None:
        """Make call `n` raise an error and do nothing."""
        self._faults[n] = Fault(error, takes_effect=False)

    def fail_after(self, n: int, error: Exception) -> None:
        """Make call `n` take effect, and then raise an error."""
        self._faults[n] = Fault(error, takes_effect=True)

    def get(self, key: str, *, unless: str | None = None) -> Stored | None:
        """Read an object."""
        return self._call("get", key, lambda: self.store.get(key, unless=unless))

    def put(
        self, key: str, body: bytes, *, if_match: str | None = None, if_absent: bool = False
    ) -> str | Conflict:
        """Write an object."""
        return self._call(
            "put",
            key,
            lambda: self.store.put(key, body, if_match=if_match, if_absent=if_absent),
        )

    def commit(self, change: Change) -> str | Conflict:
        """Commit as separate puts and deletes, so that a fault can hit each of them."""
        return commit_in_steps(self, change, self.delete)

    def delete(self, keys: Iterable[str]) -> None:
        """Delete objects."""
        keys = list(keys)
        if keys:
            self._call("delete", keys[0], lambda: self.store.delete(keys))

    def delete_if(self, key: str, etag: str) -> bool:
        """Delete an object if its etag matches."""
        return self._call("delete", key, lambda: self.store.delete_if(key, etag))

    def list(self, prefix: str, *, after: str = "", limit: int = PAGE) -> builtins.list[Listed]:
        """List keys."""
        return self._call("list", prefix, lambda: self.store.list(prefix, after=after, limit=limit))

    def now(self) -> datetime:
        """Return the store's time."""
        self._crash_if_dead()
        return self.store.now()

    def latest(self) -> datetime:
        """Return the upper bound of the store's time."""
        self._crash_if_dead()
        return self.store.latest()

    def flush(self) -> None:
        """Flush the store, unless it has crashed."""
        self._crash_if_dead()
        self.store.flush()

    def close(self) -> None:
        """Close the store. This works after a crash, too."""
        self.store.close()

    def _call[T](self, op: str, key: str, act: Callable[[], T]) -> T:
        self._crash_if_dead()
        if key == DOORBELL:
            return act()
        with self._lock:  # or two threads could get the same number, and skip a fault
            self.calls.append(Call(op, key))
            fault = self._faults.pop(len(self.calls), None)
        if fault is None:
            return act()
        if fault.takes_effect:
            act()
        self.is_dead = isinstance(fault.error, Crash)
        raise fault.error

    def _crash_if_dead(self) -> None:
        if self.is_dead:
            raise Crash
