"""What a program must do: the same calls on a plain queue, made at the commit."""

from datetime import timedelta

from buquet import BuquetError, TaskNotFound, UniqueConflict, connect
from buquet.core import sequences
from tests.contrib.transactions.programs import Cancel, Get, ScheduleCall, Submit

TASK_TYPE = "job"
RARELY = "0 0 29 2 *"
UNKNOWN_ID = connect("memory:").submit(TASK_TYPE).id

_STAND_IN = "refused"
"""The input of a cancelled task that stands for the failed task of a refused call."""


def options_of(step, id_of):
    """Return the options of a submit. Its header tells tasks with the same input apart."""
    options = step.options | {"headers": {"call": step.name}}
    return (
        options | {"depends_on": list(map(id_of, step.depends_on))} if step.depends_on else options
    )


def call(queue, step, id_of):
    """Make a call that is the same for the model and for an app."""
    match step:
        case Get():
            return queue.get(id_of(step.name))
        case Cancel():
            ids = list(map(id_of, step.names))
            options = {"at_once": True} if step.at_once else {}
            return getattr(queue, step.method)(
                ids[0] if step.method == "cancel" else ids, **options
            )
        case ScheduleCall(method="save"):
            return queue.schedules.save(step.name, "periodic", step.value, cron=RARELY)
        case ScheduleCall(method="delete"):
            return queue.schedules.delete(step.name, missing_ok=step.missing_ok)
    return getattr(queue.schedules, step.method)(step.name)


class PlainQueue:
    """A queue in memory, which knows nothing of transactions."""

    def __init__(self):
        self.queue = connect("memory:")
        self.steps = []
        self.results = []
        """The result or the error of each step."""
        self.submitted = {}
        """The task that each submit has returned, by name."""
        self.refused = set()
        """The names of the calls that their key has refused."""

    def id_of(self, name):
        return self.submitted[name].id if name in self.submitted else UNKNOWN_ID

    def task(self, name):
        try:
            return self.queue.get(self.id_of(name))
        except TaskNotFound:
            return None

    def add(self, step):
        self.steps.append(step)
        try:
            self.results.append(self._call(step))
        except BuquetError as error:
            self.results.append(error)

    def _call(self, step):
        if isinstance(step, Cancel):
            step = Cancel(step.method, step.names, at_once=False)
        if not isinstance(step, Submit):
            return call(self.queue, step, self.id_of)
        options = options_of(step, self.id_of)
        inputs = [{"value": value} for value in step.values]
        try:
            if step.method == "submit_many":
                tasks = self.queue.submit_many([(TASK_TYPE, each) for each in inputs], **options)
            else:
                tasks = [self.queue.submit(TASK_TYPE, inputs[0], **options)]
        except UniqueConflict:
            self.submitted[step.name] = self.queue.cancel(
                self.queue.submit(TASK_TYPE, _STAND_IN).id
            )
            self.refused.add(step.name)
            raise
        self.submitted.update(zip(step.names, tasks, strict=True))
        return tasks


class Model:
    """The calls that have taken effect, and those that wait for the open transaction."""

    def __init__(self):
        self.done = []
        self.waiting = []
        self._latest = PlainQueue()

    def after(self, *more):
        """Return a plain queue after these calls. It is valid until the next call."""
        steps = [*self.done, *more]
        if self._latest.steps != steps[: len(self._latest.steps)]:
            self._latest = PlainQueue()
        for step in steps[len(self._latest.steps) :]:
            self._latest.add(step)
        return self._latest


def is_refused(task):
    if task.status == "failed":
        return "UniqueConflict" in (task.last_error or "")
    return task.input == _STAND_IN


def is_delayed(task):
    return task.available_at - task.created_at > timedelta(minutes=1)


def label(task):
    """Return a text by which a task is known in both queues."""
    return "refused" if is_refused(task) else f"{task.headers.get('call')}={task.input['value']}"


def describe(task, queue, *, is_swept=False):
    """Return what must be equal in both queues."""
    if is_refused(task):
        return "refused"
    status = task.status if is_swept else eventual_status(task, queue)
    # A task that is cancelled in its transaction may get another due time, so that it can't start.
    words = [label(task), status, *["delayed"] * (status == "pending" and is_delayed(task))]
    words += sorted({f"after({label(queue.get(each))})" for each in task.depends_on})
    return " ".join(words)


def eventual_status(task, queue):
    """Return a task's status once a sweep has cancelled the dependents of ended tasks."""
    statuses = {eventual_status(queue.get(each), queue) for each in task.depends_on}
    return "cancelled" if statuses - {"pending"} else task.status


def contents(queue, *, is_swept=False):
    """Describe a queue's tasks, sequences and schedules, but not its refused calls."""
    tasks = [task for task in queue.list(task_type=TASK_TYPE) if not is_refused(task)]
    lines = [describe(task, queue, is_swept=is_swept) for task in tasks]
    for key in {task.order_key for task in tasks if task.order_key}:
        sequence = [task for task in tasks if task.order_key == key]
        sequence.sort(key=lambda task: sequences.position(task.id))
        lines.append(f"order of {key}: {', '.join(map(label, sequence))}")
    return sorted([*lines, *map(describe_schedule, queue.schedules)])


def describe_schedule(schedule):
    return f"schedule {schedule.name}={schedule.input}{'' if schedule.is_enabled else ' disabled'}"
