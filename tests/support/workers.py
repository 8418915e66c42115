"""Leave what a worker would have written in a queue, without running a worker."""

from datetime import timedelta
from typing import Any

from attrs import evolve

from buquet import Queue
from buquet.core import transitions
from buquet.core.model import Batch
from buquet.core.records import WorkerRecord
from buquet.core.transitions import Facts
from tests.support.helpers import change_task

RUNNING_TASK_ID = "f4a02db0-bac2-41de-b8d8-2bd6bc620000"


def write_heartbeat(queue: Queue, **changes: Any) -> WorkerRecord:
    """Store the record of a worker whose last heartbeat was three seconds ago."""
    beat = queue.now() - timedelta(seconds=3)
    made = WorkerRecord(
        id="web-1-4711-3eaf65",
        host="web-1",
        pid=4711,
        threads=8,
        task_types=("email",),
        started_at=beat - timedelta(hours=1),
        heartbeat_at=beat,
        lease_expires_at=beat + timedelta(minutes=1),
        running=(RUNNING_TASK_ID,),
    )
    made = evolve(made, **changes)
    queue.ledger.workers.write(made, None)
    return made


def claim_task(queue: Queue, task_id: str, *, lease: timedelta = timedelta(minutes=1)) -> None:
    """Claim a task for the worker of `write_heartbeat`."""

    def edit(batch: Batch, facts: Facts) -> Batch:
        mine = evolve(facts, by="web-1-4711-3eaf65")
        until = facts.now + lease
        return change_task(
            batch,
            task_id,
            mine,
            lambda task: transitions.claim(task, mine, lease_id="l", lease_expires_at=until),
        )

    queue.ledger.change(task_id, edit)
