"""Keeps parent and child from sharing connections and held locks when a process forks."""

import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import cache
from weakref import WeakKeyDictionary, WeakSet

from buquet.clock import SystemClock

MAX_HOLD_SECONDS = 1.0
"""How long a fork is held off. The other thread may be stuck, or need a lock of the forking one."""

_is_holding_off_forks = ContextVar("buquet_is_holding_off_forks", default=False)


class Forkable:
    """An object that must prepare for forks of its process. Register it with `watch_forks`."""

    has_connections = False
    """Whether the object holds connections. If so, `detect_unhooked_fork` also resets it after
    a fork by C code, which skips Python's fork hooks."""

    def before_fork(self) -> None:
        """Run in the parent before the fork."""

    def after_fork_in_parent(self) -> None:
        """Run in the parent after the fork."""

    def after_fork_in_child(self) -> None:
        """Reset the state that the child must not share."""


class ForkHooks:
    """Calls the methods of all `Forkable` objects around each fork of this process.

    While one thread prepares to fork, it may wait for connections to be returned. Other threads
    that want to fork wait for a lock meanwhile, because a store must not be prepared twice.
    """

    def __init__(self) -> None:
        self._forkables: WeakSet[Forkable] = WeakSet()
        self._forking: list[Forkable] = []  # keeps them alive until they have resumed
        self._gate = threading.RLock()  # a signal handler may fork, too
        self._holds: set[threading.Lock] = set()
        self._pid = os.getpid()
        self.waits_for_ending_threads = False
        """Off by default, because a kept thread would be unsafe to join after a fork by C code."""
        self._last_ending_thread: threading.Thread | None = None

    def watch(self, forkable: Forkable) -> None:
        """Call an object's fork methods around each fork, for as long as the object lives."""
        with self._gate:
            self._forkables.add(forkable)

    @contextmanager
    def holding_off_forks(self) -> Iterator[None]:
        """Make other threads' forks wait for a block, for a while. Blocks may run side by side."""
        # Otherwise, a fork that waits for an outer block would keep that block from ending.
        gate = nullcontext() if _is_holding_off_forks.get() else self._gate
        with (hold := threading.Lock()), _is_holding_off_forks.set(True):
            try:
                with gate:
                    self._holds.add(hold)
                yield
            finally:
                self._holds.discard(hold)

    def note_end_of_thread(self) -> None:
        """Make forks wait until the calling thread, whose work is done, is gone.

        OpenSSL takes a global lock as a thread ends, after Python is done with that thread. A child
        that inherited the lock would hang as soon as one of its new threads used OpenSSL.
        """
        if not self.waits_for_ending_threads:
            return
        with self._gate:
            previous = self._last_ending_thread
            self._last_ending_thread = threading.current_thread()
        if previous:  # so that a fork has to wait only for the last thread
            previous.join(MAX_HOLD_SECONDS)

    def before(self) -> None:
        """Call `before_fork` on all watched objects, and keep other threads from forking."""
        self._gate.acquire()
        self._wait_for_other_threads()
        self._forking.extend(self._forkables)
        self._call_each("before_fork")

    def _wait_for_other_threads(self) -> None:
        monotonic = SystemClock().monotonic
        end = monotonic() + MAX_HOLD_SECONDS
        with suppress(KeyError):  # other threads add and remove holds meanwhile
            while True:
                self._holds.pop().acquire(timeout=max(end - monotonic(), 0))
        ending, self._last_ending_thread = self._last_ending_thread, None
        if ending and ending is not threading.current_thread():
            ending.join(MAX_HOLD_SECONDS)

    def after_in_parent(self) -> None:
        """Call `after_fork_in_parent` on all watched objects, and let other threads fork again."""
        try:
            self._call_each("after_fork_in_parent")
        finally:
            self._forking.clear()
            self._gate.release()

    def after_in_child(self) -> None:
        """Call `after_fork_in_child` on all watched objects."""
        if not self._forking:  # C code has called only this hook, as uWSGI can
            self._forking.extend(each for each in self._forkables if each.has_connections)
        try:
            self._call_each("after_fork_in_child")
        finally:
            self._forking.clear()
            self._gate = threading.RLock()
            self._pid = os.getpid()

    def detect_unhooked_fork(self) -> None:
        """Reset connections if C code has forked this process, as uWSGI does.

        Call this before using a connection. Other state is left alone, since the caller may be in
        the middle of using it.
        """
        if os.getpid() == self._pid:
            return
        with self._gate:
            if os.getpid() == self._pid:  # another thread has just reset them
                return
            for forkable in tuple(self._forkables):
                if forkable.has_connections:
                    forkable.after_fork_in_child()
            self._pid = os.getpid()

    def _call_each(self, method: str) -> None:
        """Call a method on every object, even if a call raises; then raise that error."""
        with ExitStack() as left:
            for forkable in self._forking:
                left.callback(getattr(forkable, method))


_lock_factory_by_owner: WeakKeyDictionary[object, Callable[[], object]] = WeakKeyDictionary()


def renew_lock_after_fork(owner: object, make: Callable[[], object] = threading.Lock) -> None:
    """Give an object or module a new `_lock` in each forked child.

    The thread that held the old one does not exist there, and would never release it.
    """
    _lock_factory_by_owner[owner] = make


def _renew_locks() -> None:
    for owner, make in _lock_factory_by_owner.items():
        vars(owner)["_lock"] = make()


@cache
def expect_forks_beside_threads() -> None:
    """Prepare a process that keeps forking while its other threads import modules, or end."""
    _fork_hooks.waits_for_ending_threads = True
    os.register_at_fork(after_in_child=_forget_unfinished_imports)


def _forget_unfinished_imports() -> None:
    """Let a child import the modules that another thread was importing, instead of waiting."""
    lock_by_module = vars(sys.modules["_frozen_importlib"])["_module_locks"]
    for name, reference in lock_by_module.copy().items():
        lock = reference()
        if lock is not None and lock.owner != threading.get_ident():
            del lock_by_module[name]
            spec = getattr(sys.modules.get(name), "__spec__", None)
            if getattr(spec, "_initializing", False):
                del sys.modules[name]


_fork_hooks = ForkHooks()
watch_forks = _fork_hooks.watch
holding_off_forks = _fork_hooks.holding_off_forks
note_end_of_thread = _fork_hooks.note_end_of_thread
detect_unhooked_fork = _fork_hooks.detect_unhooked_fork

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_renew_locks)
    os.register_at_fork(
        before=_fork_hooks.before,
        after_in_parent=_fork_hooks.after_in_parent,
        after_in_child=_fork_hooks.after_in_child,
    )
