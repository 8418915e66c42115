"""Queues and calls hooks: users' functions that react to an event of a task or a worker.

Commits are observed under locks, where no user code may run, so hook calls are only queued there.
The writing thread runs them afterwards. In a running worker, a pool thread runs them instead, since
a slow hook in the heartbeat would cost the lease. Expiries and sweeps have their own hook threads.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Protocol

from buquet.concurrency.fork import Forkable, watch_forks
from buquet.core import payload
from buquet.core.model import PAYLOAD_FIELDS, Task, changed, unread_payloads
from buquet.errors import TaskTimeout
from buquet.handlers.hooks import Hook, name_of

logger = logging.getLogger("buquet.client.hooks")  # users filter their logs by this name


current_task: ContextVar[Task | None] = ContextVar("buquet_task", default=None)
"""The task whose handler is running in this context."""


class SubmitScope(Protocol):
    """A loop that runs newly submitted tasks in the caller's thread: a drain or immediate mode."""

    is_open: bool
    batches: list[str]
    """The ids of the batches that were submitted while this scope was open."""


Call = Callable[[], object]


class HookCallQueue(Protocol):
    """A queue of hook calls, served by threads of its own."""

    def add(self, calls: Sequence[Call]) -> None:
        """Queue calls, without blocking."""

    def wait_for_room(self) -> None:
        """Wait until the backlog of calls is short."""


_call_queue: ContextVar[HookCallQueue | None] = ContextVar("buquet_hook_callers", default=None)


@contextmanager
def diverting_hooks(call_queue: HookCallQueue) -> Iterator[None]:
    """Within the block, send the hook calls that this thread causes to `call_queue`."""
    token = _call_queue.set(call_queue)
    try:
        yield
    finally:
        _call_queue.reset(token)


submit_scope: ContextVar[SubmitScope | None] = ContextVar("buquet_loop", default=None)
"""The drain or immediate-mode loop that will run the tasks submitted in this context."""


class HookRunner(Forkable):
    """Queues the hook calls that commits cause, and runs them later.

    With `by_loop`, which immediate mode sets, each `Loop` (it runs tasks in the caller's thread)
    has a queue of its own, and runs only the calls that it has caused.
    """

    def __init__(self, *, by_loop: bool = False) -> None:
        self._by_loop = by_loop
        self._pending_by_loop: dict[SubmitScope, deque[Call]] = {}
        self.expired: list[Hook] = []
        self.contexts: list[Callable[[], AbstractContextManager[object]]] = []
        """Factories of the context managers around each hook call, such as a site's app context."""
        self._pending: deque[Call] = deque()
        self._wake_workers: list[Callable[[], None]] = []
        watch_forks(self)

    def after_fork_in_child(self) -> None:
        """After a fork, drop the pending hook calls, and stop using the parent's workers."""
        self._pending.clear()
        self._pending_by_loop.clear()
        self._wake_workers.clear()

    def collect(self, hooks: Sequence[Hook], *arguments: Any) -> None:
        """Queue a call to each of these hooks with the same arguments."""
        if hooks:
            self.call_later(
                [partial(self.call_and_log_errors, hook, *arguments) for hook in tuple(hooks)]
            )

    def call_later(self, calls: Sequence[Call]) -> None:
        """Queue any functions, such as those that log a line, in order with the hook calls."""
        if call_queue := _call_queue.get():
            call_queue.add(calls)
            return
        loop = submit_scope.get() if self._by_loop else None
        (self._pending_by_loop.setdefault(loop, deque()) if loop else self._pending).extend(calls)
        for wake in tuple(self._wake_workers) if calls else ():
            wake()

    def running_pending_on_exit(self) -> AbstractContextManager[None]:
        """Return a context that runs the pending hook calls when it exits, even after an error."""
        return self  # each submit enters it, and a generator would be slower

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        if call_queue := _call_queue.get():
            call_queue.wait_for_room()
        elif not self._wake_workers:
            self.run_pending()

    @contextmanager
    def delegating_to_worker(self, wake: Callable[[], None]) -> Iterator[None]:
        """Within the block, leave hook calls to a worker, and call `wake` when some are queued.

        `wake` is called under locks, so it must not block.
        """
        self._wake_workers.append(wake)
        try:
            yield
        finally:
            self._wake_workers.remove(wake)
            self.run_pending()

    def run_pending(self) -> None:
        """Run the pending hook calls. They may block, so the caller must hold no lock."""
        for loop, calls in tuple(self._pending_by_loop.items()):
            if not loop.is_open:
                self._pending_by_loop.pop(loop, None)
            if not loop.is_open or loop is submit_scope.get():
                _run_queued_calls(calls)
        _run_queued_calls(self._pending)

    def call(self, hook: Hook, *arguments: Any) -> None:
        """Call a hook inside the context managers from `self.contexts`.

        Each argument that is a `Task` is copied first, so that the hook can't change the original.
        """
        with ExitStack() as stack:
            for context in tuple(self.contexts):
                stack.enter_context(context())
            hook(*(copy_for_user(each) if isinstance(each, Task) else each for each in arguments))

    def call_and_log_errors(self, hook: Hook, *arguments: Any) -> None:
        """Call a hook, and log any exception.

        Two exceptions are passed on, since they are meant for the thread: Ctrl-C in the main
        thread, and the `TaskTimeout` of an attempt.
        """
        try:
            self.call(hook, *arguments)
        except BaseException as error:  # asyncio.CancelledError and SystemExit are no `Exception`
            task_id = next((each.id for each in arguments if isinstance(each, Task)), None)
            logger.exception(
                "The hook %s failed%s.", name_of(hook), f" on task {task_id}" if task_id else ""
            )
            if isinstance(error, TaskTimeout) or is_ctrl_c(error):
                raise


def _run_queued_calls(calls: deque[Call]) -> None:
    while calls:
        try:
            call = calls.popleft()
        except IndexError:  # another thread was faster
            return
        call()


def copy_for_user(task: Task) -> Task:
    """Return a copy of a task for user code, whose changes must not reach the store."""
    lazy = unread_payloads(task)
    copies = {
        name: payload.copy(getattr(task, name)) for name in PAYLOAD_FIELDS if name not in lazy
    }
    return changed(task, headers=dict(task.headers), **copies)


def is_ctrl_c(error: BaseException) -> bool:
    """Return whether an exception is a `KeyboardInterrupt` in the main thread."""
    is_main = threading.current_thread() is threading.main_thread()
    return is_main and isinstance(error, KeyboardInterrupt)
