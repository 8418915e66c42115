"""Keeps parent and child from sharing connections and held locks when a process forks."""

import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from weakref import WeakKeyDictionary, WeakSet

MAX_HOLD_SECONDS = 1.0
"""How long a fork is held off. The other thread may be stuck, or need a lock of the forking one."""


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

    def watch(self, forkable: Forkable) -> None:
        """Call an object's fork methods around each fork, for as long as the object lives."""
        with self._gate:
            self._forkables.add(forkable)

    @contextmanager
    def holding_off_forks(self) -> Iterator[None]:
        """Make other threads' forks wait for a block, for a while. Blocks may run side by side."""
        with (hold := threading.Lock()):
            try:
                with self._gate:
                    self._holds.add(hold)
                yield
            finally:
                self._holds.discard(hold)

    def before(self) -> None:
        """Call `before_fork` on all watched objects, and keep other threads from forking."""
        self._gate.acquire()
        holds = self._holds.copy()  # other threads remove their holds without the gate
        self._holds = set()
        for hold in holds:
            hold.acquire(timeout=MAX_HOLD_SECONDS / len(holds))
        self._forking.extend(self._forkables)
        self._call_each("before_fork")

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
def forget_unfinished_imports_in_forks() -> None:
    """Let each forked child import the modules that another thread was importing at the fork.

    The child would otherwise wait forever for that thread, which it doesn't have.
    """
    os.register_at_fork(after_in_child=_forget_unfinished_imports)


def _forget_unfinished_imports() -> None:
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
detect_unhooked_fork = _fork_hooks.detect_unhooked_fork

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_renew_locks)
    os.register_at_fork(
        before=_fork_hooks.before,
        after_in_parent=_fork_hooks.after_in_parent,
        after_in_child=_fork_hooks.after_in_child,
    )
