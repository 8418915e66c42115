"""The attempt that this thread is running, which collects what Celery reports about it."""

import logging
from collections import Counter
from collections.abc import Callable
from contextvars import ContextVar
from functools import cached_property
from typing import Any

from attrs import define, field

from buquet.client.celery import canvas
from buquet.concurrency.backoff import backoff_seconds
from buquet.contrib.celery import soft_limits
from buquet.errors import Contention, StoreUnavailable, SubmitUnclear
from buquet.events.hooks import has_caller
from buquet.worker import TaskContext

logger = logging.getLogger(__name__)


@define
class Attempt:
    """A running task of a Celery app."""

    app: Any
    context: TaskContext
    request: dict[str, Any] = field(factory=dict)
    """The fields of Celery's `self.request`."""
    celery_id: str | None = None
    """The task's id in Celery, or None once the task has passed that id on to another task."""
    meta: dict[str, Any] | None = None
    """The latest state that Celery has stored for `celery_id`, encoded."""
    retry_delay: float | None = None
    """The seconds until the next attempt, if the task has asked for a retry."""
    sent: Counter[str] = field(factory=Counter)
    """How many calls the attempt has sent with each id."""
    has_failed: bool = False
    is_replacing: bool = False
    is_lost: bool = False
    """Whether the store has shown that the attempt no longer holds its task."""
    is_stopped: bool = False
    """Whether an operator's cancel has kept the attempt from sending its next step."""

    def report_state(self, state: str, data: Any) -> None:
        """Report a state as progress. As in Celery, it doesn't wait for the app's transaction."""
        context = self.context
        context._report_committed(context._checked_progress(0, state, data))  # noqa: SLF001

    @cached_property
    def later_steps(self) -> tuple[set[str], set[str]]:
        """The ids of the steps after the call, and the task names of those without an id yet."""
        steps = canvas.later_steps(self.context.task)
        return {step.id for step in steps}, {step.name for step in steps if not step.id}


running: ContextVar[Attempt | None] = ContextVar("buquet_celery_attempt", default=None)


def current_attempt(app: Any) -> Attempt | None:
    """Return this thread's attempt, if its task belongs to `app`."""
    attempt = running.get()
    return attempt if attempt and attempt.app is app else None


def waiting_out_outages[R](app: Any, request: Callable[[], R]) -> R:
    """Call a function that uses the store. In a worker, repeat it until the store answers.

    Celery sends the next step of a chain after the task has done its work. It would treat the
    store's error as a failure of that task, and the rest of the chain would never run.
    """
    failures = 0
    while True:
        try:
            with soft_limits.passing_through():
                return request()
        except (StoreUnavailable, SubmitUnclear, Contention) as error:
            attempt = current_attempt(app)
            if attempt is None or has_caller():
                raise
            if not failures:
                logger.warning("The task is waiting for the store: %s", error)
        attempt.context.queue.store.clock.sleep(backoff_seconds(failures, first=0.1, longest=2.0))
        failures += 1
