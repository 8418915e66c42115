"""Runs tasks in the calling thread: for `drain`, and for immediate and eager mode.

A `Loop` runs one task at a time, in the order of `order.TaskSortKey`, whichever worker or queue
the task belongs to. A submit inside the loop only adds to its work. `ImmediateMode` starts a loop
for a submit.
"""

import atexit
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import Context, copy_context
from typing import Protocol

from buquet.client.draining.eager import Eager, ImmediateModeQueue
from buquet.client.submit.order import TaskSortKey
from buquet.concurrency.threads import empty_context
from buquet.core.commit import Commit
from buquet.core.model import Task, changed
from buquet.errors import ConfigurationError
from buquet.events.hooks import SubmitScope, current_task, submit_scope
from buquet.events.reporter import Reporter


class LoopWorker(Protocol):
    """The methods that a worker needs so that a `Loop` can run its tasks one at a time."""

    def poll(self) -> None:
        """Look for tasks in the store."""

    def next_sort_key(self) -> TaskSortKey | None:
        """Return where this worker's next step stands in the order; None if it has none."""

    def step(self) -> None:
        """Take that step, which runs one task at most."""

    def poll_again(self) -> bool:
        """Poll again, since no worker has a step. Return whether there may be new work."""

    def wait(self) -> bool:
        """Wait for a task that is nearly due. Return whether there may be new work."""


WorkerStarter = Callable[["Loop"], AbstractContextManager[LoopWorker]]
"""A function that returns a context manager, which starts a worker for a loop and stops it on
exit."""


class Loop:
    """Runs tasks in the calling thread, for one `drain` or one submit in immediate mode.

    It also runs the tasks that those tasks submit.
    """

    def __init__(self) -> None:
        self.eager = Eager()
        self.has_begun = False
        """Whether the loop has begun to run tasks. From then on, submits are nested."""
        self.is_open = False
        self.batches: list[str] = []
        self.thread_id = threading.get_ident()
        self._outer = current_loop()
        self._queues: dict[ImmediateMode, None] = {}
        self._has_new_work = False

    @contextmanager
    def collecting_submits(self) -> Iterator[None]:
        """Make this the current loop within the block, so that submits add their tasks to it."""
        token = submit_scope.set(self)
        self.is_open = True
        try:
            yield
        finally:
            self.is_open = False
            submit_scope.reset(token)
            # Free the memory: `order` keeps a reference to this loop long after its end.
            self.eager = Eager()
            self._queues = {}
            self._outer = None
            self.batches = []

    def add_queue(self, queue: ImmediateMode) -> None:
        """Add a queue's workers to the loop, since a task has been submitted to that queue."""
        self._queues[queue] = None
        self._has_new_work = True

    def is_other_loop(self, owner: SubmitScope | None) -> bool:
        """Return whether the loop that has submitted a batch is under way in another thread."""
        loop = self
        while loop is not owner and loop._outer:  # a handler may call `drain`
            loop = loop._outer
        return owner is not None and owner is not loop

    def drain(self, join: WorkerStarter, member: LoopWorker) -> None:
        """Run the due tasks of `member`, a started worker, and any tasks that they submit."""
        self.eager.is_running_outer_submit = False
        self._has_new_work = True
        self.run({join: member})

    def run(self, started: Mapping[WorkerStarter, LoopWorker] | None = None) -> None:
        """Run the submitted tasks, and the tasks that they lead to.

        The workers in `started` take part too. See also `Eager.raise_first_task_error`.
        """
        self.has_begun = True
        while self._has_new_work or self.eager.advance_time():
            self._has_new_work = False
            # Workers restart, and so learn of the handlers and pauses that tasks have added.
            members = dict(started or {})
            for member in members.values():
                member.poll()
            with ExitStack() as stack:
                while self._take_next_step(self._start_workers(members, stack)):
                    pass
        self.eager.raise_first_task_error()

    def _start_workers(
        self, members: dict[WorkerStarter, LoopWorker], stack: ExitStack
    ) -> Sequence[LoopWorker]:
        for queue in tuple(self._queues):
            for join in (*queue.workers, *queue.fallbacks):
                if join not in members:
                    members[join] = stack.enter_context(join(self))
                    members[join].poll()
        return list(members.values())

    def _take_next_step(self, members: Sequence[LoopWorker]) -> bool:
        if self.eager.is_behind:
            self.eager.bring_delayed_tasks_forward()
        bids = [(key, rank) for rank, each in enumerate(members) if (key := each.next_sort_key())]
        if bids:
            _, rank = min(bids)
            self._fresh_context().run(members[rank].step)
            return True
        have_polled = [each.poll_again() for each in members]
        return any(have_polled) or any(each.wait() for each in members)

    def _fresh_context(self) -> Context:
        """Return a nearly empty `contextvars.Context`, like that of a worker's thread.

        Only Flask's application context is copied, unless it carries a request. A script that calls
        `drain` inside that context has no other way to pass it to the tasks of a plain `Worker`.
        """
        fresh = empty_context()
        fresh.run(submit_scope.set, self)
        for variable, value in copy_context().items():
            if variable.name == "flask.app_ctx" and not getattr(value, "has_request", False):
                fresh.run(variable.set, value)
        return fresh


def current_loop() -> Loop | None:
    """Return the loop that is under way in this context."""
    loop = submit_scope.get()
    return loop if isinstance(loop, Loop) and loop.is_open else None


class ImmediateMode:
    """Immediate mode: this process's workers run tasks before `submit` returns. For tests.

    Otherwise everything is as usual: the same JSON, the same deadlines, the same handlers.
    """

    def __init__(self, queue: ImmediateModeQueue, reporter: Reporter, *, is_eager: bool) -> None:
        self.workers: list[WorkerStarter] = []
        """For each worker of this process, the function that starts it for a loop."""
        self.fallbacks: list[WorkerStarter] = []
        """The same for Django's and Flask's default workers, which run the remaining tasks."""
        self.started: list[Callable[..., object]] = []
        """The startup hooks that `workers` have called. A fallback does not call them again."""
        self.postponed_ids: set[str] = set()
        """The tasks that earlier loops have left for a retry. A drain may wait for them."""
        self._queue = queue
        self._reporter = reporter
        self._is_eager = is_eager
        self._closing = ExitStack()

    def on_close(self, stop: Callable[[], object]) -> None:
        """Call a function when the queue is closed, or else when the process exits."""
        self._closing.callback(stop)
        atexit.register(self.close)

    def close(self) -> None:
        """Stop the workers that submits have started."""
        atexit.unregister(self.close)
        self.started.clear()
        self._closing.close()

    @contextmanager
    def deferring_runs(self) -> Iterator[Loop]:
        """Delay running the tasks that the block submits until the block ends.

        Other threads don't run them meanwhile. Inside a handler or a hook, the tasks are added to
        the current loop instead.
        """
        if loop := current_loop():
            yield loop
            return
        loop = Loop()
        with loop.collecting_submits():
            yield loop
            loop.run()

    def run(self, submitted: Sequence[Task] = ()) -> None:
        """Run these tasks and all other due tasks: at once, or at the end of `deferring_runs`.

        Raises:
            ConfigurationError: if there is no worker.
            BaseException: in eager mode, see `Eager.raise_first_task_error`.
        """
        if not (self.workers or self.fallbacks):
            raise ConfigurationError(
                "Immediate mode needs a worker in the same process, and there is none. "
                "Import the module that creates the Worker for this queue."
            )
        with self.deferring_runs() as loop:
            loop.add_queue(self)
            if self._is_eager:
                loop.eager.add(self._queue, submitted)

    def is_left_to_worker(self, tasks: Sequence[Task]) -> bool:
        """Return whether a running worker will run `tasks`, so that the submit need not.

        That is so if a handler under `Worker.run` submitted them, they are due, and its worker has
        handlers for them.
        """
        parent = current_task.get()
        worker = self._reporter.running.get(parent.worker_id or "") if parent else None
        loop = current_loop()
        if worker is None or (loop and loop.has_begun):
            return False
        return all(
            task.task_type in worker.handlers and task.available_at <= task.updated_at
            for task in tasks
        )

    def with_results(self, submitted: Sequence[Task]) -> list[Task]:
        """Return the submitted tasks, read again after their run. `is_duplicate` is kept."""
        found = [self._queue.get(task.id) for task in submitted]
        return [
            changed(now, is_duplicate=True) if task.is_duplicate else now
            for task, now in zip(submitted, found, strict=True)
        ]

    def observe(self, commit: Commit) -> None:
        """Pass a commit to the current eager loop."""
        if loop := current_loop():
            loop.eager.observe(commit)
