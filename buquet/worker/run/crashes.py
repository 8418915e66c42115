"""Lets a starting worker take over from the workers that have died on its machine."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import closing
from itertools import chain, filterfalse

from buquet.clock import Event
from buquet.core.model import Task
from buquet.errors import BuquetError
from buquet.ledger.recovery import recover_dead_worker
from buquet.worker.claim.claimed_batch import ClaimContext
from buquet.worker.jobs import is_suspect

logger = logging.getLogger("buquet.worker.run")  # users filter their logs by this name

MAX_RETRY_WAIT_SECONDS = 5.0
"""The longest retry delay that a starting worker waits for. This covers the default retries."""


def recover_from_crashes(context: ClaimContext, stop: Event, max_tasks: int | None) -> None:
    """Recover the tasks of dead workers, and give other tasks a head start on the suspects."""
    dispatcher = context.dispatcher
    with dispatcher.holding_claims():
        tasks_by_dead_worker = _recover_tasks(context)
        _wait_for_retries(context, chain(*tasks_by_dead_worker.values()), stop)
        # If every run reached `max_tasks` within its head start, no suspect would ever start.
        if tasks_by_dead_worker or max_tasks is None:
            with dispatcher.scheduling() as scheduler:
                seconds_left = dispatcher.seconds_left()
                scheduler.crash_waits.begin_head_start(seconds_left, is_burst=context.is_burst)


def _wait_for_retries(context: ClaimContext, tasks: Iterable[Task], stop: Event) -> None:
    """Wait briefly until the retries of recovered tasks are due.

    Without the wait, a backlog would take their threads and slots, and a burst would exit first.
    """
    if not context.is_burst:  # suspects let other tasks go first anyway
        tasks = filterfalse(is_suspect, tasks)
    now = context.ledger.now()
    served_tasks = (task for task in tasks if task.task_type in context.record.task_types)
    delays = [(task.available_at - now).total_seconds() for task in served_tasks]
    patience = min(MAX_RETRY_WAIT_SECONDS, context.dispatcher.seconds_left())
    if short_delays := [delay for delay in delays if 0 < delay <= patience]:
        stop.wait(max(short_delays))


def _recover_tasks(context: ClaimContext) -> dict[str, list[Task]]:
    """Return the tasks that will be retried, by the id of their dead worker."""
    tasks = {}
    try:
        with closing(context.lock_file.dead_workers()) as dead_workers:
            for dead_id, holdings in dead_workers:
                logger.warning("Worker %s has died on this machine. Recovering its tasks.", dead_id)
                tasks[dead_id] = recover_dead_worker(
                    context.ledger, dead_id, *holdings, by=context.worker_id
                )
    except BuquetError as error:
        logger.warning("Could not recover those tasks; they will wait for the lease: %s", error)
    return tasks
