"""The steps that a drain has yet to take, in order. Times are the store's, in epoch seconds."""

import math
from collections.abc import Collection
from heapq import heappop, heappush
from typing import NamedTuple

from attrs import define, field

from buquet.client.submit.order import TaskSortKey
from buquet.core import keys
from buquet.ledger.reader import ListedEntry
from buquet.worker.messages import LIMIT_REASONS, MayStartVerdict, WaitReason


class Step(NamedTuple):
    """Read and settle a batch, and then run the task `task_id`, if there is one.

    A step may be outdated when its turn comes, so the batch has the last word.
    """

    sort_key: TaskSortKey
    batch_id: str
    at: float = 0.0
    """The time before which the step is not taken."""
    task_id: str = ""
    kind: str = ""
    """The kind of the tasks that the step may lead to; empty if it only settles the batch."""
    entry_key: str = ""
    listed: ListedEntry | None = None
    """The entry with that key, if only a listing has shown the batch so far."""


@define(eq=False)
class Agenda:
    """Orders the steps that are due, and sets aside those that are delayed or held back.

    Steps that are held back for the same cause, such as a limit, share a *lane*. Only the first of
    a lane is tried again, so a long wait costs no reads.
    """

    _steps: set[Step] = field(factory=set)
    _due: list[Step] = field(factory=list)
    _delayed: list[tuple[float, Step]] = field(factory=list)
    _lanes: dict[str, list[Step]] = field(factory=dict)
    _verdicts: dict[str, MayStartVerdict] = field(factory=dict)

    def add(self, step: Step) -> None:
        """Add a step, unless it is there already."""
        if step not in self._steps:
            self._steps.add(step)
            heappush(self._delayed, (step.at, step))

    def first(self, now: float) -> Step | None:
        """Return the first step that is due and not held back."""
        while self._delayed and self._delayed[0][0] <= now:
            _, step = heappop(self._delayed)
            heappush(self._due, step)
        opened = [name for name, verdict in self._verdicts.items() if verdict.until <= now]
        for name in opened:
            heappush(self._due, heappop(self._lanes[name]))
            if not self._lanes[name]:
                del self._lanes[name], self._verdicts[name]
        return self._due[0] if self._due else None

    def take(self) -> Step:
        """Remove and return the step that `first` has returned."""
        self._steps.remove(self._due[0])
        return heappop(self._due)

    def hold(self, step: Step, lane: str, verdict: MayStartVerdict) -> None:
        """Hold back a step and the rest of its lane until the verdict's time, or `open_lanes`."""
        self._steps.add(step)
        heappush(self._lanes.setdefault(lane, []), step)
        self._verdicts[lane] = verdict

    def verdict(self, lane: str, now: float) -> MayStartVerdict | None:
        """Return why a lane is held back; None if it is not."""
        verdict = self._verdicts.get(lane)
        return verdict if verdict and now < verdict.until else None

    def open_lanes(self) -> None:
        """Try again the lanes whose wait has no known end, or may have been ended by a resume."""
        for name, verdict in self._verdicts.items():
            if verdict.until == math.inf or verdict.reason is WaitReason.PAUSED:
                self._verdicts[name] = MayStartVerdict(until=0)

    def next_opening(self, *reasons: WaitReason) -> float:
        """Return when a lane that waits for one of these reasons opens next."""
        times = (each.until for each in self._verdicts.values() if each.reason in reasons)
        return min(times, default=math.inf)

    def next_pause_end(self, task_ids: Collection[str]) -> float:
        """Return when the first pause ends by itself that holds back one of these tasks."""
        ends = (
            verdict.until
            for name, verdict in self._verdicts.items()
            if verdict.reason is WaitReason.PAUSED
            and any(step.task_id in task_ids for step in self._lanes[name])
        )
        return min(ends, default=math.inf)

    def next_delayed_at(self) -> float:
        """Return when the next delayed step is due."""
        return self._delayed[0][0] if self._delayed else math.inf

    def held_tasks(self) -> set[str]:
        """Return the ids of the tasks that limits hold back; for an unread batch, a guess."""
        task_ids = set()
        for name, verdict in self._verdicts.items():
            if verdict.reason not in LIMIT_REASONS:
                continue
            for step in self._lanes[name]:
                if step.task_id:
                    task_ids.add(step.task_id)
                else:
                    count = step.listed.entry.count if step.listed else 1
                    task_ids.update(keys.task_id(step.batch_id, number) for number in range(count))
        return task_ids
