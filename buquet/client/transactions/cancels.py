"""A cancel that waits for a commit."""

import logging
from collections.abc import Sequence

from attrs import define

from buquet.client.any_task import bulk_change
from buquet.client.queue import Queue
from buquet.client.submit.build import CancelTerms
from buquet.client.transactions.calls import DeferredCall
from buquet.core.model import Task
from buquet.core.transitions import Facts
from buquet.errors import TaskError
from buquet.ledger import call_ids

logger = logging.getLogger(__name__)


@define(eq=False)
class DeferredCancel(DeferredCall):
    """The cancel of tasks that share a key, or have none. It is safe to repeat."""

    _serial_id: str
    """The serial id that a submit of those tasks has, so that the two stay in order."""
    task_ids: Sequence[str]
    """The ids of the tasks, or of the calls that create or join them."""
    terms: CancelTerms
    is_early: bool = False
    """Whether some of its tasks are still in the outbox, so that it will be repeated."""

    @property
    def name(self) -> str:
        """The first task's id."""
        more = f" and {len(self.task_ids) - 1} more" if self.task_ids[1:] else ""
        return f"the cancel of {self.task_ids[0]}{more}"

    @property
    def serial_id(self) -> str:
        """The id of the first task's batch, or of the first batch of its order key."""
        return self._serial_id

    def apply(self, queue: Queue, facts: Facts | None = None) -> list[Task]:  # noqa: ARG002
        """Cancel the tasks, and return those that weren't finished or gone."""
        ledger = queue.ledger
        change = bulk_change(ledger, "cancel", {"reason": self.terms.reason}, self.terms.by)
        tasks = []
        for result in change.apply(call_ids.resolve(ledger, self.task_ids)).values():
            if isinstance(result, Task):
                tasks.append(result)
            elif not isinstance(result, TaskError):
                raise result
            elif not self.is_early:
                logger.warning("A cancel was committed, but had no effect: %s", result)
        self.result = tasks
        return tasks
