"""Waits for tasks to end, reading them at growing intervals."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

from buquet.clock import Event
from buquet.concurrency.shield import shielded
from buquet.core import keys
from buquet.core.commit import Commit, task_in
from buquet.core.model import Task
from buquet.errors import InvalidOptions, WaitTimeout, in_seconds
from buquet.ledger.ledger import Ledger
from buquet.ledger.reader import Loaded
from buquet.store.abilities import abilities_of

FIRST_POLL_INTERVAL_SECONDS = 0.05
MAX_POLL_INTERVAL_SECONDS = 2.0
"""The longest pause between two reads of an awaited task. Pauses start at
`FIRST_POLL_INTERVAL_SECONDS` and grow to this."""

LOCAL_PAUSE_SECONDS_PER_TASK = 0.001
LOCAL_MAX_PAUSE_SECONDS = 0.025
"""A read of a local store is almost free, so its pauses start at `LOCAL_PAUSE_SECONDS_PER_TASK` and
grow only to this. With many unfinished tasks, they grow to that first pause for each."""


def wait_for(
    ledger: Ledger, task_ids: tuple[str, ...], timeout: float | timedelta | None
) -> tuple[Task, ...]:
    """Wait until tasks have ended, and return them in the order given. See `Queue.wait`."""
    span = in_seconds(timeout)
    if span is not None and not _is_valid_timeout(span):
        raise InvalidOptions(
            f"timeout must be a number of seconds or a timedelta, not {timeout!r}."
        )
    clock = ledger.store.clock
    end = math.inf if span is None else clock.monotonic() + span
    ids = tuple(keys.check_task_id(task_id) for task_id in task_ids)
    unfinished = list(dict.fromkeys(ids))
    loaded: dict[str, Loaded | None] = {}
    is_local = abilities_of(ledger.store).is_local
    pause = LOCAL_PAUSE_SECONDS_PER_TASK if is_local else FIRST_POLL_INTERVAL_SECONDS
    batch_ids = {keys.batch_id_of_task(task_id) for task_id in ids}
    with _watch_for_commits(ledger, batch_ids) as changed_event:
        while unfinished := _read_unfinished(ledger, unfinished, loaded):
            left = end - clock.monotonic()
            if left <= 0:
                raise WaitTimeout(unfinished, timedelta(seconds=max(span or 0, 0)))
            if is_local:
                for_all = len(unfinished) * LOCAL_PAUSE_SECONDS_PER_TASK
                pause = min(pause, max(for_all, LOCAL_MAX_PAUSE_SECONDS))
            with shielded():  # a handler's timeout gets through between two waits
                has_changed = changed_event.wait(min(pause, left))
                changed_event.clear()
            if not has_changed:
                pause = min(pause * 1.5, MAX_POLL_INTERVAL_SECONDS)
    return tuple(ledger.fill(_loaded_task(loaded, task_id)) for task_id in ids)


def _is_valid_timeout(seconds: float) -> bool:
    """Return whether a value is a number of seconds, which may be infinite."""
    try:
        return isinstance(seconds, int | float) and not math.isnan(seconds)
    except OverflowError:
        return False


@contextmanager
def _watch_for_commits(ledger: Ledger, batch_ids: set[str]) -> Iterator[Event]:
    """Provide an event that is set whenever this ledger commits to one of these batches."""
    changed_event = ledger.store.clock.event()

    def on_commit(commit: Commit) -> None:
        if commit.new.id in batch_ids:
            changed_event.set()

    ledger.observers.append(on_commit)
    try:
        yield changed_event
    finally:
        ledger.observers.remove(on_commit)


def _read_unfinished(
    ledger: Ledger, task_ids: list[str], loaded: dict[str, Loaded | None]
) -> list[str]:
    """Read the batches that may have changed. Return the ids of unfinished tasks."""
    for batch_id in dict.fromkeys(map(keys.batch_id_of_task, task_ids)):
        known = loaded.get(batch_id)
        loaded[batch_id] = ledger.load(batch_id, unless=known) or known
    return [task_id for task_id in task_ids if not _loaded_task(loaded, task_id).status.is_final]


def _loaded_task(loaded: dict[str, Loaded | None], task_id: str) -> Task:
    found = loaded[keys.batch_id_of_task(task_id)]
    return task_in(found.batch if found else None, task_id)
