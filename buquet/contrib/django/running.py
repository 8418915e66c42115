"""Sets up a worker for `django.tasks`: limits, coroutines and the `task_finished` signal."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial

from buquet.client.queue import Queue
from buquet.contrib.django.compat import send
from buquet.contrib.django.handlers import LOOKUP_ERRORS, cancels, limited_handlers
from buquet.contrib.django.queues import PREFIX
from buquet.contrib.django.results import problem_of, result_of, task_of
from buquet.core.model import Task
from buquet.worker import TaskContext, Worker
from buquet.worker.handlers import require_same_limits
from buquet.worker.worker import parts_of


def check_limits(worker: Worker, backends: Collection[str]) -> None:
    """Raise `ConfigurationError` if functions of either decorator define a limit differently."""
    own = parts_of(worker).handlers.handlers.values()
    require_same_limits([*own, *limited_handlers(backends)])


def cancel_coroutines_on_shutdown(worker: Worker) -> None:
    """Cancel the coroutines of released tasks: Python would wait for them before it exits."""
    running: set[Callable[[], object]] = set()

    @worker.middleware
    def collect(context: TaskContext) -> Iterator[None]:  # noqa: ARG001 -- as middleware
        cancels.set(running)
        yield

    @worker.on_shutdown
    def cancel_coroutines() -> None:
        for cancel in tuple(running):
            with suppress(RuntimeError):  # it has just ended
                cancel()


def send_task_finished(queue: Queue) -> None:
    """Make a queue send Django's `task_finished` whenever it ends a task that has run."""
    queue.reporter.finished[PREFIX] = partial(_send_finished, queue)


def _send_finished(queue: Queue, stored: Task, error: BaseException | None) -> None:
    """Send the signal once the outcome is stored, and no attempt will follow."""
    stored = queue.get(stored.id) if stored.apart else stored
    try:
        result = result_of(stored, task_of(stored))
    except LOOKUP_ERRORS:
        return  # its attempts failed with the same error, which has been logged
    problem = error or problem_of(stored)
    try:
        if problem is not None:
            raise problem
    except type(problem):  # type: ignore[misc]  # here receivers find it, to log or report it
        send("task_finished", result)
    else:
        send("task_finished", result)
