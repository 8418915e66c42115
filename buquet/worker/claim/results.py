"""Decides when a pool thread writes the results that are waiting, and with which other writes."""

from __future__ import annotations

from buquet.worker.claim.claimed_batch import RESULT_DELAY_SECONDS, ClaimContext, ClaimedBatch
from buquet.worker.claim.read import claim_group
from buquet.worker.claim.write import Write, taking_results, write_group
from buquet.worker.jobs import Outcome


def write_result(context: ClaimContext, outcome: Outcome) -> None:
    """Add a result to its batch. Write it now, or leave it to share a later write."""
    held = context.batches.get(outcome.claim.task.batch_id)
    if held is None:  # the claim is lost
        return
    held.add([outcome])
    # The result waits to share a write with later results. They may take long, so make sure that
    # the poll loop wakes in time to write it.
    if not held.should_write():
        context.dispatcher.timer.wake(held.seconds_until_flush())
    elif held.is_grouped:
        write_waiting_results(context)
    else:
        write_group(context, [Write(held)])


def write_waiting_results(context: ClaimContext) -> None:
    """Write the waiting results of all grouped batches, as one group, unless more will follow."""
    waiting = [held for held in context.batches.all() if held.outcomes and held.is_grouped]
    if context.abilities.is_local:
        write_group(context, [Write(held) for held in waiting if held.may_write()])
    elif seconds := _seconds_to_wait(context, waiting):
        context.dispatcher.timer.wake(seconds)
    else:
        _write_and_replace(context, [Write(held) for held in waiting if held.may_write()])


def _write_and_replace(context: ClaimContext, results: list[Write]) -> None:
    """Write grouped results. The same request claims the next batches, if they were read ahead."""
    dispatcher = context.dispatcher
    # Take the results first. If another thread wrote them, there would be no room for the claims.
    with taking_results(context, results) as ending:
        candidates = []
        copies = {}
        # Claimed tasks go before chores, so an endless supply of them would starve the chores.
        if ending and not (dispatcher.backoff.failures or dispatcher.has_chores()):
            with dispatcher.scheduling() as scheduler:
                if read_ahead := scheduler.read_ahead:
                    candidates = read_ahead.begin_replacements(ending)
                    copies = read_ahead.take_copies(candidates)
        if candidates:
            claim_group(context, candidates, copies, results=results)
        else:
            write_group(context, results)


def _seconds_to_wait(context: ClaimContext, waiting: list[ClaimedBatch]) -> float:
    """Return how long results may still wait, if more will follow soon; otherwise 0."""
    dispatcher = context.dispatcher
    seconds = min((held.seconds_until_flush() for held in waiting), default=0.0)
    # Otherwise each thread would write its last result of a group separately.
    if not seconds or dispatcher.expects_result_within(min(seconds, RESULT_DELAY_SECONDS)):
        return seconds
    if dispatcher.writing_threads < 2:
        return 0.0
    # Each write claims its own successor, so a group that has split would never merge again.
    with dispatcher.scheduling() as scheduler:
        return seconds if scheduler.read_ahead and scheduler.read_ahead.has_replacement() else 0.0
