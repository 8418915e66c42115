"""Records what happens to each task, and counts the tasks and hooks that went wrong."""

from collections import Counter

from buquet import TaskStatus

NEVER = 99
"""The delay that is recorded for a start or a hook that hasn't happened when the run ends."""


class Outcomes:
    """The runs of the app's handlers, and the calls of its `on_success` and `on_failed` hooks."""

    def __init__(self, fleet):
        self._fleet = fleet
        self._run_counts = Counter()
        self._hook_ended_at = {}
        self._tasks = {}

    def handle(self, seconds, context):
        self._run_counts[context.task.id] += 1
        self._fleet.handle(seconds, context)

    def note_hook(self, task):
        self._hook_ended_at[task.id] = self._fleet.engine.now()

    def read_tasks(self):
        """Read the stored tasks. Call this when the run has ended, before you ask for figures."""
        self._tasks = {task.id: task for task in self._fleet.queue.list(limit=None)}

    def count_missed(self, task_ids):
        """Count the tasks that never started, or that expired after their worker was lost."""
        return sum(
            task_id not in self._run_counts or self._tasks[task_id].status is TaskStatus.EXPIRED
            for task_id in task_ids
        )

    def count_repeated(self):
        return sum(count > 1 for count in self._run_counts.values())

    def count_innocent_failures(self, is_meant_to_fail):
        return sum(not is_meant_to_fail(task) for task in self._with(TaskStatus.FAILED))

    def count_skipped_hooks(self):
        """Count the completed and failed tasks whose hook never ran, or was cut off."""
        finished = self._with(TaskStatus.COMPLETED) + self._with(TaskStatus.FAILED)
        return sum(task.id not in self._hook_ended_at for task in finished)

    def hook_delay(self, task_id, ended_at):
        """Return the seconds from `ended_at` until a task's hook had run."""
        if task_id not in self._hook_ended_at:
            return NEVER
        return round((self._hook_ended_at[task_id] - ended_at).total_seconds(), 1)

    def most_overtaken(self, task_ids):
        """Return the most newer tasks that started before any one of these, given oldest first."""
        # A counter keeps its keys in the order in which the tasks first started.
        positions = {task_id: position for position, task_id in enumerate(self._run_counts)}
        starts = [positions.get(task_id, len(positions)) for task_id in task_ids]
        return max(
            sum(newer_start < start for newer_start in starts[number + 1 :])
            for number, start in enumerate(starts)
        )

    def _with(self, status):
        return [task for task in self._tasks.values() if task.status is status]
