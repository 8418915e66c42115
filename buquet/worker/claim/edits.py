"""Pure changes of a batch for a worker's write: store results, and claim tasks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime

from buquet.core import transitions
from buquet.core.commit import Errors
from buquet.core.model import Batch, Task, TaskStatus
from buquet.core.transitions import Facts
from buquet.worker.jobs import Claim, Outcome


def with_outcomes(
    batch: Batch, outcomes: Sequence[Outcome], known: Mapping[str, str | None], facts: Facts
) -> Batch:
    """Return the batch with `outcomes` applied, and this worker's unknown claims released.

    An unknown claim comes from an unclear write that took effect. Unless it is released, the
    heartbeat keeps its task from other workers for as long as this worker lives.

    Args:
        batch: the batch.
        outcomes: the results. Those whose claims are lost are dropped.
        known: the lease ids of our claims, by the ids of their tasks.
        facts: the time, and the author.
    """
    by_task = _by_task(outcomes)

    def ended(task: Task) -> Task:
        outcome = by_task.get(task.id)
        if outcome is not None and is_held(task, outcome.claim):
            return outcome.transition(task, facts)
        is_orphan = task.worker_id == facts.by and task.lease_id != known.get(task.id)
        return transitions.release(task, facts) if is_orphan and task.lease_id else task

    wake = any(outcome.wake for outcome in outcomes)
    return transitions.change_tasks(batch, facts, ended, wake=wake)


def errors_of(outcomes: Sequence[Outcome]) -> Errors:
    """Return the exceptions behind results."""
    return {task_id: each.error for task_id, each in _by_task(outcomes).items() if each.error}


def _by_task(outcomes: Sequence[Outcome]) -> dict[str, Outcome]:
    # If there are two for one attempt, the first counts: it ended before it was released.
    return {outcome.claim.task.id: outcome for outcome in reversed(outcomes)}


def with_claims(
    batch: Batch, chosen: Sequence[Task], facts: Facts, *, lease_id: str, until: datetime
) -> Batch:
    """Return the batch with the chosen tasks claimed."""
    ids = {task.id for task in chosen}

    def claimed(task: Task) -> Task:
        if task.id not in ids:
            return task
        return transitions.claim(task, facts, lease_id=lease_id, lease_expires_at=until)

    return transitions.change_tasks(batch, facts, claimed) if ids else batch


def is_held(task: Task, claim: Claim) -> bool:
    """Return whether a task is still under a claim."""
    return task.status is TaskStatus.RUNNING and task.lease_id == claim.task.lease_id
