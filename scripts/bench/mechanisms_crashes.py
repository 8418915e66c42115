"""The workloads of the group `mechanisms` in which a worker crashes, or might.

They follow the conventions of `mechanisms_workloads.py`. A *culprit* is a task that kills its
worker. A supervisor replaces the worker after two seconds, and cron starts a burst each minute.
"""

from collections.abc import Collection

from buquet import TaskStatus
from scripts.bench.mechanisms_workloads import Result
from scripts.bench.settings import Settings
from tests.fleet.crashes import Cron, Supervisor, submit_suspect
from tests.fleet.exposure import Exposure
from tests.fleet.fleet import Fleet


def _completed(fleet: Fleet, what: str, task_ids: Collection[str]) -> Result:
    count = sum(fleet.queue.get(each).status is TaskStatus.COMPLETED for each in task_ids)
    return Result(what, "%", 100 * count / len(task_ids))


def _lost_attempts(fleet: Fleet, task_ids: Collection[str]) -> Result:
    count = sum(fleet.queue.get(each).lost_count for each in task_ids)
    return Result("attempts that they lose", "attempts", count)


# --- claim bounds


def _exposure_to_a_backlog(fleet: Fleet, settings: Settings, **options: object) -> Exposure:
    for _ in range(max(settings.sized(1000), 300)):
        fleet.submit(fleet.vary(0.001), **options)
    exposure = Exposure(fleet)
    fleet.finish()
    return exposure


def exposed_deadlines(fleet: Fleet, settings: Settings) -> list[Result]:
    """A worker runs 1,000 single tasks of 1 ms with a `ttl` of a minute."""
    exposure = _exposure_to_a_backlog(fleet, settings, ttl=60)
    return [Result("most that a kill would leave to expire", "tasks", exposure.most_claimed)]


def exposed_results(fleet: Fleet, settings: Settings) -> list[Result]:
    """A worker runs 1,000 single tasks of 1 ms."""
    count = _exposure_to_a_backlog(fleet, settings).most_repeated_or_skipped
    return [Result("most that a kill would repeat, or leave without a hook", "tasks", count)]


def exposed_claims(fleet: Fleet, settings: Settings) -> list[Result]:
    """A worker runs 1,000 single tasks of 1 ms."""
    count = _exposure_to_a_backlog(fleet, settings).most_claimed
    return [Result("most that a kill would delay", "tasks", count)]


# --- recovered tasks


def crash_in_a_backlog(fleet: Fleet, settings: Settings) -> list[Result]:
    """A worker is killed during a backlog of two batches of 50 tasks of a minute."""
    for _ in range(2):
        fleet.submit_batch([fleet.vary(60) for _ in range(max(settings.sized(50), 16))])
    supervisor = Supervisor(fleet)
    fleet.run(5)
    lost_ids = set(fleet.waits)
    fleet.waits.clear()
    killed_at = fleet.engine.time
    supervisor.kill()
    while not fleet.waits.keys() >= lost_ids and fleet.engine.time < killed_at + 3600:
        fleet.run(0.1)
    return [Result("time until all its tasks have restarted", "s", fleet.engine.time - killed_at)]


# --- suspects


def exports_beside_a_culprit(fleet: Fleet, settings: Settings) -> list[Result]:
    """Four exports of 30 s start beside a culprit that crashes after 20 s."""
    Supervisor(fleet)
    fleet.submit(20, "culprit")
    export_ids = [fleet.submit(30) for _ in range(4)]
    fleet.run(300)
    return [
        _completed(fleet, "exports that complete", export_ids),
        _lost_attempts(fleet, export_ids),
    ]


def traffic_beside_quick_culprits(fleet: Fleet, settings: Settings) -> list[Result]:
    """Two tasks of 1 s come each second, beside five suspects that crash after 2 s."""
    count = settings.sized(5)
    for _ in range(count):
        submit_suspect(fleet, 2, task_type="culprit")
    Supervisor(fleet)
    task_ids = fleet.traffic(2, 30 * count, 1, ttl=60)
    fleet.run(30)
    return [_lost_attempts(fleet, task_ids)]


def row_of_suspects(fleet: Fleet, settings: Settings) -> list[Result]:
    """Five tasks with `ttl=15` come each second, beside eight innocent suspects of 4 s."""
    for _ in range(8):
        fleet.submit(4)
    supervisor = Supervisor(fleet)
    for crashes in (1, 2):
        while fleet.ran_on.total() < 8 * crashes:
            fleet.run(1)
        supervisor.kill()
    task_ids = fleet.traffic(5, max(settings.sized(60), 20), ttl=15)
    fleet.run(20)
    return [_completed(fleet, "deadlines met", task_ids)]


def suspect_beside_a_new_culprit(fleet: Fleet, settings: Settings) -> list[Result]:
    """An export of 30 s has one attempt left, beside a culprit that has crashed once."""
    submit_suspect(fleet, 20, crashes=1, task_type="culprit", ttl=600)
    export_id = submit_suspect(fleet, 30, crashes=3)
    Supervisor(fleet)
    fleet.run(150)
    return [_completed(fleet, "export completes", [export_id])]


# --- the head start


def traffic_between_crashes(fleet: Fleet, settings: Settings) -> list[Result]:
    """One thread gets a task of 0.1 s each second, beside ten suspects that crash at once."""
    count = max(settings.sized(10), 3)
    for _ in range(count):
        submit_suspect(fleet, 0, task_type="culprit")
    Supervisor(fleet, threads=1)
    task_ids = fleet.traffic(1, 15 * count, 0.1)
    fleet.run(20)
    return [Result("longest wait", "s", max(fleet.waits[each] for each in task_ids))]


def _traffic_between_bursts(fleet: Fleet, takes: float) -> list[Result]:
    fleet.submit(0, "culprit")
    Cron(fleet, threads=1)
    fleet.run(1)
    task_ids = fleet.traffic(0.15, 300, takes, ttl=90)
    fleet.run(90)
    return [_completed(fleet, "deadlines met", task_ids)]


def quick_tasks_between_bursts(fleet: Fleet, settings: Settings) -> list[Result]:
    """Bursts of one thread get a culprit, and nine tasks of 0.1 s a minute with `ttl=90`."""
    return _traffic_between_bursts(fleet, 0.1)


def slow_tasks_between_bursts(fleet: Fleet, settings: Settings) -> list[Result]:
    """Bursts of one thread get a culprit, and nine tasks of 3 s a minute with `ttl=90`."""
    return _traffic_between_bursts(fleet, 3)


# --- last attempts


def task_that_needs_all_memory(fleet: Fleet, settings: Settings) -> list[Result]:
    """A task of 12 s fits in memory only alone, and small ones keep coming."""
    Supervisor(fleet)
    large_id = fleet.submit(100, "hungry")
    fleet.traffic(0.4, 120, 1, task_type="hungry")
    fleet.run(120)
    return [_completed(fleet, "large task completes", [large_id])]


def culprit_during_a_fifth_attempt(fleet: Fleet, settings: Settings) -> list[Result]:
    """A culprit with a deadline comes during the fifth and last attempt of an export of 60 s."""
    export_id = submit_suspect(fleet, 60, crashes=4, max_retries=4)
    Supervisor(fleet)
    fleet.run(20)
    fleet.submit(2, "culprit", ttl=600)
    fleet.run(60)
    return [_completed(fleet, "export completes", [export_id])]
