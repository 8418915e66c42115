"""The rules of shutdown.

`stop`: a worker that stops within its grace period leaves no hook and no thread.
`attempt`: a shutdown uses an attempt exactly if it cuts off a handler that has started.
"""

from attrs import define, field

from buquet import Queue, Task, Worker
from buquet.core.commit import Commit
from tests.simulation.engine import Process, current, sleep_until
from tests.simulation.plan import Actor
from tests.simulation.witness import Witness, report

HOOK_CALLS = {"completed": 1, "failed": 1, "expired": 2}
"""The calls for each end. The rules of progress have a hook for expiries too."""


@define(eq=False)
class StopRules:
    """The tasks that one process has ended, and the hooks that it has called."""

    _plan: Actor
    _process: Process
    _owed: int = 0
    _owed_slow_calls: int = 0
    """How many of the owed calls are calls of `_hook`, which takes time."""
    _own_ends: set[tuple[str, int]] = field(factory=set)

    def watch(self, queue: Queue, worker: Worker) -> None:
        """Give a worker its hooks."""
        queue.ledger.observers.append(self._see_commit)
        for register in (worker.on_success, worker.on_failed, worker.on_expired):
            register(self._hook)

    def _see_commit(self, commit: Commit) -> None:
        self._own_ends.update((task.id, task.version) for task, _ in commit.revisions)
        self._owed += sum(HOOK_CALLS.get(each.event, 0) for _, each in commit.revisions)
        self._owed_slow_calls += sum(each.event in HOOK_CALLS for _, each in commit.revisions)

    def _hook(self, task: Task) -> None:
        if (task.id, task.version) not in self._own_ends:  # the rule `owed` covers the others
            return
        self._owed -= HOOK_CALLS[task.status]
        self._owed_slow_calls -= 1
        if self._plan.hook_seconds:
            sleep_until(self._process.engine.time + self._plan.hook_seconds)

    def check(self, *, has_had_trouble: bool) -> None:
        """Judge a worker whose run has just returned after a stop."""
        process, plan = self._process, self._plan
        owed, skipped = self._owed, process.skipped_hook_calls
        took = process.local(process.engine.time) - process.local(max(plan.stops, plan.begins))
        if took < plan.grace:
            self._check_threads()
        if owed and (took < plan.grace or self._had_time_for_hooks()):
            report(f"stop: {plan.name} has stopped, and has not made {owed} hook calls")
        if owed != skipped and not has_had_trouble:
            report(f"stop: {plan.name} has skipped {owed} hooks, and its log says {skipped}")

    def _had_time_for_hooks(self) -> bool:
        """A freeze during shutdown excuses only the calls that would have fitted into it."""
        plan, pauses = self._plan, self._process.pauses
        frozen_seconds = sum(seconds for paused_at, seconds in pauses if paused_at >= plan.stops)
        is_excused = 0 < self._owed_slow_calls * plan.hook_seconds <= frozen_seconds
        return plan.has_time_for_hooks and not is_excused

    def _check_threads(self) -> None:
        for fiber in self._process.engine.fibers_of(self._process):
            name = fiber.name.partition("/")[2]
            if name.startswith("buquet-") and "ring" not in name:  # a ring changes no task
                report(f"stop: {self._plan.name} has stopped, and its thread {name} goes on")


def check_attempts(commit: Commit, started: set, yielded: set, server: Witness) -> None:
    """Judge a worker's commit. The sets have the task id and the lease id of claims."""
    # A claim's outcome is its task's first change in a commit.
    for task, revision in {task.id: (task, it) for task, it in commit.revisions[::-1]}.values():
        old = commit.old and commit.old.task(task.id)
        if not (old and old.lease_id):
            continue
        claim = (task.id, old.lease_id)
        if revision.event == "released" and claim in started and claim not in yielded:
            report(f"attempt: {task.id} has started, and may start again without using an attempt")
        if "grace period" in revision.details.get("error", ""):
            server.counts[f"{revision.event} at a shutdown"] += 1
            if claim not in started or claim in yielded:
                report(f"attempt: {task.id} has lost an attempt, although nothing was cut off")


def note_error(line: str, *arguments: object) -> None:
    """Stand in for the log of a run."""
    if "Calls skipped" in line:
        current().process.skipped_hook_calls = arguments[0]
