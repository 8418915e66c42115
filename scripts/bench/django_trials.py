"""What the `django` group does to a project: the speed trial and the kill trial."""

import threading
from collections.abc import Sequence
from statistics import median
from time import perf_counter

from attrs import frozen

from scripts.bench.django_project import Project
from scripts.bench.django_rows import CONCURRENCY

TICK = 0.5


@frozen(kw_only=True)
class Speed:
    """The result of one speed trial."""

    tasks_per_second: float
    latency_ms: float
    memory_mb: float


def speed_trial(project: Project, *, quiet_tasks: int, busy_tasks: int) -> Speed:
    """Submit tasks at one per second, and then as fast as one process can."""
    _warm_up(project)
    project.submit("quiet", quiet_tasks, gap=1)
    quiet = project.wait_for("quiet", quiet_tasks)
    latency = median(task.started_at - task.submitted_at for task in quiet)
    return Speed(
        tasks_per_second=_throughput(project, busy_tasks),
        latency_ms=1000 * latency,
        memory_mb=project.memory_bytes() / 1e6,
    )


def _warm_up(project: Project) -> None:
    # Until every worker has taken a task, some may still be starting up.
    with project.occupied("warm"):
        pass
    project.wait_for("warm", project.row.queue.concurrency)


def _throughput(project: Project, count: int) -> float:
    project.submit("busy", count)
    busy = project.wait_for("busy", count)
    began_at = min(task.submitted_at for task in busy)
    ended_at = max(task.finished_at for task in busy)
    return count / (ended_at - began_at)


@frozen
class Kill:
    """A project whose workers were killed while they ran tasks."""

    project: Project
    killed_at: float

    def recovery_seconds(self, patience: float) -> Sequence[float]:
        """Wait until `patience` seconds after the kill, or until all the tasks have finished.

        Returns:
            For each task that finished in that time, the seconds from the kill to its end.
        """
        while perf_counter() < self.killed_at + patience:
            if len(self.project.finished("killed")) == CONCURRENCY:
                break
            threading.Event().wait(TICK)
        self.project.check_workers()
        delays = [task.finished_at - self.killed_at for task in self.project.finished("killed")]
        # Trials overlap, so this one may be read late. That must not give its queue more time.
        return [delay for delay in delays if delay <= patience]


def kill_and_replace(project: Project) -> Kill:
    """Kill the workers in the middle of `CONCURRENCY` tasks, and start new workers."""
    with project.occupied("killed"):
        project.kill_workers()
        killed_at = perf_counter()
    project.start_workers()
    # If the new workers ran nothing at all, the queue would seem to have lost the tasks.
    project.submit("probe", 1)
    project.wait_for("probe", 1)
    return Kill(project, killed_at)
