"""The tasks that a confirmation page has counted, which its form carries along."""

from collections.abc import Collection, Iterable, Iterator, Mapping

from attrs import frozen

from buquet.client.change.actions import Action
from buquet.client.query.selection import Selection
from buquet.client.queue import Queue
from buquet.concurrency.fan_out import act_on_each
from buquet.core import keys
from buquet.core.model import Batch, Task
from buquet.errors import BuquetError, InvalidOptions, InvalidTransition, TaskNotFound


@frozen
class Counted:
    """The version of each counted task, by id."""

    versions: Mapping[str, int]

    @classmethod
    def of(cls, tasks: Iterable[Task]) -> Counted:
        """Note the tasks as they are now."""
        return cls({task.id: task.version for task in tasks})

    @classmethod
    def parse(cls, text: str) -> Counted:
        """Read the result of `as_text`, or raise `InvalidOptions`."""
        try:
            pairs = (word.split(".") for word in text.split())
            return cls({keys.check_task_id(task_id): int(version) for task_id, version in pairs})
        except ValueError as error:
            raise InvalidOptions("This form is damaged. Try again.") from error

    def as_text(self, without: Collection[str] = ()) -> str:
        """Return the value of one form field, since Django refuses a form with 1,000 fields."""
        kept = (pair for pair in self.versions.items() if pair[0] not in without)
        return " ".join(f"{task_id}.{version}" for task_id, version in kept)

    def check(
        self, queue: Queue, action: Action, selection: Selection | None
    ) -> tuple[list[Task], dict[str, BuquetError]]:
        """Return the tasks that may still be changed, and an error for each of the others."""
        current = {task.id: task for task in read_tasks(queue, self.versions)}
        errors: dict[str, BuquetError] = {}
        for task_id, version in self.versions.items():
            task = current.get(task_id)
            if task is None:
                errors[task_id] = TaskNotFound(task_id)
            elif any(each.event == action.event for each in task.history if each.version > version):
                reason = f"It has been {action.event} since you were asked to confirm."
                errors[task_id] = InvalidTransition(task_id, task.status, reason)
            elif selection and task.version != version and not selection.matches(task):
                reason = "It no longer matches your filters."
                errors[task_id] = InvalidTransition(task_id, task.status, reason)
        return [task for task in current.values() if task.id not in errors], errors


def read_batches(queue: Queue, task_ids: Collection[str]) -> Iterator[Batch]:
    """Read those of the tasks' batches that exist, several at a time."""
    batch_ids = dict.fromkeys(map(keys.batch_id_of_task, filter(keys.is_task_id, task_ids)))
    return filter(None, act_on_each(queue.inspector.readable_batch, batch_ids, name="read"))


def read_tasks(queue: Queue, task_ids: Collection[str]) -> Iterator[Task]:
    """Read those of the tasks that exist, with one request for each batch."""
    for batch in read_batches(queue, task_ids):
        yield from (task for task in batch.tasks if task.id in task_ids)
