"""A change to a schedule that waits for a commit."""

from collections.abc import Callable

from attrs import define

from buquet.client.queue import Queue
from buquet.client.schedules.schedules import ScheduleEdit, serial_id_of_schedule
from buquet.client.transactions.calls import DeferredCall
from buquet.core.model import Task
from buquet.core.schedule import Schedule
from buquet.core.transitions import Facts


@define(eq=False)
class DeferredScheduleChange(DeferredCall):
    """Saves, enables, disables or deletes a schedule."""

    edit: ScheduleEdit

    @property
    def name(self) -> str:
        """The schedule's name."""
        return f"the change to schedule {self.edit.name}"

    @property
    def serial_id(self) -> str:
        """An id that follows from the schedule's name."""
        return serial_id_of_schedule(self.edit.name)

    def apply(
        self,
        queue: Queue,
        facts: Facts | None = None,  # noqa: ARG002
        guard: Callable[[Schedule | None], None] = lambda _: None,
    ) -> list[Task]:
        """Change the schedule, unless it has gone since. `guard` sees it before each write."""
        queue.schedules._apply(self.edit, guard, missing_ok=True)  # noqa: SLF001 -- not for users
        self.result = []
        return []
