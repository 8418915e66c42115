"""Checks the order of the soak's ordered tasks, from the log that their handlers write."""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from attrs import define, field, frozen

from buquet import Task, TaskStatus
from buquet.core.sequences import position

RESULTS = {"completed", "failed", "retried", "rescheduled"}


@frozen
class OrderedSubmit:
    """A call that has stored tasks with one order key. The times are monotonic."""

    task_ids: Sequence[str]
    began_at: float
    returned_at: float


@define
class RunLog:
    """What the workers have logged. A line's number stands for its time."""

    first_starts: dict[str, int] = field(factory=dict)
    """When each task's handler first started."""
    ends: dict[tuple[str, int], int] = field(factory=dict)
    """When each run ended, by the task's id and its version at the claim."""

    @classmethod
    def read(cls, path: Path) -> RunLog:
        """Read the lines that scripts/soak_app.py has written."""
        log = cls()
        for number, line in enumerate(path.read_text("utf-8").splitlines()):
            match json.loads(line):
                case ["start", task_id, _]:
                    log.first_starts.setdefault(task_id, number)
                case ["end", task_id, version]:
                    log.ends[task_id, version] = number
        return log

    def last_end(self, task: Task) -> int:
        """Return when the last run ended whose result was stored; -1 if there was none.

        A worker that was suspended or stopped may go on with a run after it has lost its lease.
        """
        ends = (
            self.ends.get((task.id, revision.version - 1), -1)
            for revision in task.history
            if revision.event in RESULTS
        )
        return max(ends, default=-1)


def find_disorder(
    tasks: Iterable[Task], submits: Iterable[OrderedSubmit], log: RunLog
) -> Iterator[str]:
    """Describe each way in which ordered tasks have broken their order."""
    submit_by_id = {task_id: submit for submit in submits for task_id in submit.task_ids}
    tasks_by_key = defaultdict(list)
    for task in tasks:
        tasks_by_key[task.order_key].append(task)
        if task.status is TaskStatus.COMPLETED and log.last_end(task) < 0:
            yield f"{task.id} has completed without a logged run"
    for same_key in tasks_by_key.values():
        same_key.sort(key=lambda task: position(task.id))
        yield from _find_misplaced([task.id for task in same_key], submit_by_id)
        yield from _find_early_starts(same_key, log)


def _find_misplaced(ids: Sequence[str], submit_by_id: Mapping[str, OrderedSubmit]) -> Iterator[str]:
    """Compare the stored order with that of the submits. Simultaneous calls may have any order."""
    latest_begin = 0.0
    seen: set[str] = set()
    for task_id in filter(submit_by_id.__contains__, ids):
        submit = submit_by_id[task_id]
        earlier_in_call = submit.task_ids[: submit.task_ids.index(task_id)]
        if submit.returned_at < latest_begin or not seen.issuperset(earlier_in_call):
            yield f"{task_id} is not stored in the order of the submits"
        latest_begin = max(latest_begin, submit.began_at)
        seen.add(task_id)


def _find_early_starts(tasks: Iterable[Task], log: RunLog) -> Iterator[str]:
    latest_end, latest_id = -1, ""
    for task in tasks:
        if log.first_starts.get(task.id, latest_end) < latest_end:
            yield f"{task.id} started before {latest_id} had ended"
        latest_end, latest_id = max((latest_end, latest_id), (log.last_end(task), task.id))
