"""Runs tasks in the calling thread: for `drain`, and for immediate and eager mode.

A `Loop` runs one task at a time, in the order of `order.TaskSortKey`, whichever worker or queue
the task belongs to. A submit inside the loop only adds to its work. `ImmediateMode` starts a loop
for a submit.
"""

from __future__ import annotations

import atexit
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import Context, copy_context
from typing import Protocol

from buquet.client import order
from buquet.client.eager import Eager, ImmediateModeQueue
from buquet.client.order import TaskSortKey
from buquet.core.commit import Commit
from buquet.core.model import Task, changed
from buquet.errors import ConfigurationError
from buquet.events.hooks import current_task, submit_scope
from buquet.events.reporter import Reporter

WorkerSortKey = tuple[TaskSortKey, int]
"""The sort key of a worker's next task, plus the worker's index in the loop, which breaks ties."""


class LoopWorker(Protocol):
    """The methods that a worker needs so that a `Loop` can run its tasks one at a time."""

    def next_sort_key(self) -> TaskSortKey:
        """Return where this worker's next job stands in the order of tasks."""

    def step(self, rank: int, rival: WorkerSortKey | None) -> bool:
        """Do one job, unless another worker's task comes first. Return whether a job was done.

        `rank` is this worker's index in the loop, and `rival` describes the next worker's task.
        """

    def poll_again(self) -> bool:
        """Poll again, since no worker has a job. Return whether there may be new work."""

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
        self._outer = current_loop()
        self._queues: dict[ImmediateMode, None] = {}
        self._has_new_work = False
        self._members: dict[WorkerStarter, LoopWorker] = {}

    @contextmanager
    def collecting_submits(self) -> Iterator[None]:
        """Make this the current loop within the block, so that submits add their tasks to it."""
        token, self.is_open = submit_scope.set(self), True
        try:
            yield
        finally:
            self.is_open = False
            submit_scope.reset(token)
            # Free the memory: `order` keeps a reference to this loop long after its end.
            self.eager, self._queues, self._members, self._outer = Eager(), {}, {}, None
            self.batches = []

    def add_queue(self, queue: ImmediateMode) -> None:
        """Add a queue's workers to the loop, since a task has been submitted to that queue."""
        self._queues[queue] = None
        self._has_new_work = True

    @property
    def has_one_worker(self) -> bool:
        """Whether the loop has only one worker."""
        return len({*self._members, *self._worker_starters()}) == 1

    def belongs_to_other_loop(self, batch_id: str) -> bool:
        """Return whether a batch belongs to a loop that is under way in another thread."""
        owner, loop = order.submitting_loop_of(batch_id), self
        while loop is not owner and loop._outer:  # a handler may call `drain`
            loop = loop._outer
        return owner is not None and owner is not loop

    def drain(self, join: WorkerStarter, member: LoopWorker) -> None:
        """Run the due tasks of `member`, a started worker, and any tasks that they submit."""
        self.eager.is_running_outer_submit = False
        self._members, self._has_new_work = {join: member}, True
        try:
            self.run()
        finally:
            self._members = {}

    def run(self) -> None:
        """Run the submitted tasks, and the tasks that they lead to.

        See `Eager.raise_first_task_error` too.
        """
        self.has_begun, started = True, self._members
        while self._has_new_work or self.eager.advance_time():
            # Workers restart, and so learn of the handlers and pauses that tasks have added.
            self._has_new_work, self._members = False, dict(started)
            with ExitStack() as stack:
                while self._do_next_job(self._start_workers(stack)):
                    pass
        self.eager.raise_first_task_error()

    def _worker_starters(self) -> list[WorkerStarter]:
        return [join for each in tuple(self._queues) for join in (*each.workers, *each.fallbacks)]

    def _start_workers(self, stack: ExitStack) -> Sequence[LoopWorker]:
        for join in self._worker_starters():
            if join not in self._members:
                self._members[join] = stack.enter_context(join(self))
        return list(self._members.values())

    def _do_next_job(self, members: Sequence[LoopWorker]) -> bool:
        if self.eager.is_behind:
            self.eager.bring_delayed_tasks_forward()
        bids = sorted((each.next_sort_key(), rank) for rank, each in enumerate(members))
        for (_, rank), rival in zip(bids, [*bids[1:], None], strict=True):
            if self._fresh_context().run(members[rank].step, rank, rival):
                return True
        may_have_more = [each.poll_again() for each in members]
        return any(may_have_more) or any(each.wait() for each in members)

    def _fresh_context(self) -> Context:
        """Return a nearly empty `contextvars.Context`, like that of a worker's thread.

        Only Flask's application context is copied, unless it carries a request. A script that calls
        `drain` inside that context has no other way to pass it to the tasks of a plain `Worker`.
        """
        fresh = Context()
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

        Inside a handler or a hook, they join the current loop instead.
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
                loop.eager.add(self._queue, submitted, is_nested=loop.has_begun)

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
