"""Finds the last run of a schedule."""

from datetime import datetime

from buquet.client.query.listing import read_batch
from buquet.client.submit.unique import celery_batch_id
from buquet.core import keys
from buquet.core.model import Task
from buquet.core.schedule import Schedule
from buquet.ledger.ledger import Ledger


def last_run(ledger: Ledger, schedule: Schedule, now: datetime) -> Task | None:
    """Read the task of a schedule's most recent due or triggered run; None if it is not stored."""
    if schedule.beat:
        batch_id = schedule.beat.last_batch_id
    else:
        due = next(schedule.back_from(min(now, schedule.planned_until)), None)
        batch_id = schedule.batch_id(due) if due else None
    regular = _first_task(ledger, batch_id)
    triggered = _first_task(ledger, schedule.triggered_id)
    if triggered is None:
        return regular
    if regular and (regular.scheduled_for or regular.created_at) > triggered.created_at:
        return regular
    if schedule.beat:  # the triggered task only sends the call, and returns an id of the entry's
        celery_id = triggered.output if isinstance(triggered.output, str) else triggered.id
        return _first_task(ledger, celery_batch_id(celery_id)) or triggered
    return triggered


def _first_task(ledger: Ledger, batch_id: str | None) -> Task | None:
    batch = read_batch(ledger, batch_id) if batch_id and keys.is_task_id(batch_id) else None
    return batch.tasks[0] if batch and batch.tasks else None
