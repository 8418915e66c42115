"""Lets a starting worker take over from the workers that have died on its machine."""

from __future__ import annotations

import logging
from contextlib import closing

from buquet.clock import Event
from buquet.core.model import Task
from buquet.errors import BuquetError
from buquet.ledger.recovery import recover_dead_worker
from buquet.worker.claim.claimed_batch import ClaimContext

logger = logging.getLogger("buquet.worker.run")  # users filter their logs by this name

MAX_RETRY_WAIT_SECONDS = 5.0
"""The longest retry delay that a starting worker waits for. This covers the default retries."""


def recover_from_crashes(context: ClaimContext, stop: Event) -> None:
    """Recover the tasks of dead workers, and wait briefly until their retries are due.

    Without the wait, a backlog would take their threads and slots, and a burst would exit first.
    """
    with context.dispatcher.holding_claims():
        tasks = _recover_tasks(context)
        now = context.ledger.now()
        served_tasks = (task for task in tasks if task.task_type in context.record.task_types)
        delays = [(task.available_at - now).total_seconds() for task in served_tasks]
        patience = min(MAX_RETRY_WAIT_SECONDS, context.dispatcher.seconds_left())
        if short_delays := [delay for delay in delays if 0 < delay <= patience]:
            stop.wait(max(short_delays))


def _recover_tasks(context: ClaimContext) -> list[Task]:
    tasks = []
    try:
        with closing(context.lock_file.dead_workers()) as dead_workers:
            for dead_id, holdings in dead_workers:
                logger.warning("Worker %s has died on this machine. Recovering its tasks.", dead_id)
                tasks += recover_dead_worker(
                    context.ledger, dead_id, *holdings, by=context.worker_id
                )
    except BuquetError as error:
        logger.warning("Could not recover those tasks; they will wait for the lease: %s", error)
    return tasks
