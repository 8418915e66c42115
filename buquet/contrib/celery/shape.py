"""Derives the queues and threads of buquet's worker from Celery's, which commands can change."""

from collections.abc import Callable, Collection
from functools import partial
from typing import Any

from celery.concurrency import prefork

from buquet.contrib import threads_that_fit_site
from buquet.contrib.celery import routing
from buquet.contrib.celery.gate import MAX_CALLS


class Shape:
    """The queues that Celery's consumer takes calls from, and how many its pool can run.

    Args:
        other_queue_names: the queues that the worker serves for its native tasks.
    """

    def __init__(self, consumer: Any, other_queue_names: Collection[str]) -> None:
        controller = consumer.controller
        self._consumer = consumer
        self._slots = int(controller.max_concurrency or controller.pool.limit)
        own_names = self._own_queue_names()
        # Otherwise, `cancel_consumer` would have no effect on a queue that has both kinds of task.
        self._other_queue_names = [name for name in other_queue_names if name not in own_names]
        self.adjustments: dict[str, Any] = {}
        """The worker's settings after the last command that may have changed them."""

    @property
    def queue_names(self) -> tuple[str, ...]:
        """The stored names of all queues to serve."""
        if self._slots < 1:  # a claimed call would wait for a process for ever
            return ()
        return tuple(dict.fromkeys([*self._own_queue_names(), *self._other_queue_names]))

    @property
    def threads(self) -> int:
        """How many tasks to run at the same time."""
        slots = min(max(self._slots, 1), MAX_CALLS)
        has_children = isinstance(self._consumer.pool, prefork.TaskPool)
        return slots if has_children else threads_that_fit_site(slots)

    def _own_queue_names(self) -> list[str]:
        return [routing.stored_name(queue.name) for queue in self._consumer.task_consumer.queues]

    def follow_commands(self, on_change: Callable[[], None]) -> None:
        """Call a function whenever the consumer's queues, rates or pool size have changed."""
        consumer = self._consumer

        def change(method: Callable[..., object], *arguments: Any, **options: Any) -> None:
            method(*arguments, **options)
            self.adjustments = {"queue_names": self.queue_names, "threads": self.threads}
            on_change()

        def resize(update: Callable[[int], object], index: int = 0) -> None:
            self._slots += index
            change(update, index)

        for name in ("add_task_queue", "cancel_task_queue", "reset_rate_limits"):
            setattr(consumer, name, partial(change, getattr(consumer, name)))
        consumer._update_prefetch_count = partial(resize, consumer._update_prefetch_count)  # noqa: SLF001
