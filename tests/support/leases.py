"""Claims and heartbeats with a chosen worker and lease, for tests of recovery."""

from collections.abc import Iterable
from datetime import timedelta

from attrs import evolve

from buquet import Queue, Task
from buquet.core import transitions
from buquet.core.model import Batch
from buquet.core.records import WorkerRecord
from buquet.core.transitions import Facts
from tests.support.helpers import change_task


def claim(queue: Queue, task: Task, worker_id: str = "w1", *, lease: float = 60) -> Task:
    """Claim a task as a worker does."""

    def edit(batch: Batch, facts: Facts) -> Batch:
        until = facts.now + timedelta(seconds=lease)
        mine = evolve(facts, by=worker_id)
        return change_task(
            batch,
            task.id,
            facts,
            lambda task: transitions.claim(task, mine, lease_id="l", lease_expires_at=until),
        )

    queue.ledger.change(task.batch_id, edit)
    return queue.get(task.id)


def write_record(
    queue: Queue, running: Iterable[Task], worker_id: str = "w1", *, lease: float = 60
) -> None:
    """Write a worker's record, as its heartbeat does."""
    now = queue.now()
    queue.ledger.workers.write(
        WorkerRecord(
            id=worker_id,
            host="h",
            pid=1,
            threads=8,
            task_types=("ok",),
            started_at=now,
            heartbeat_at=now,
            lease_expires_at=now + timedelta(seconds=lease),
            running=tuple(task.id for task in running),
        ),
        None,
    )
