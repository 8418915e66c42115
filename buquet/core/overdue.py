"""Decides when late batches count as an overdue backlog.

Any worker or sweep expires the few late batches of an ordinary day. An overdue backlog can take an
hour, so they leave it to one process: see `sweeper.catch_up`.
"""

import math

from buquet.core.keys import Entry

MAX_ORDINARY_WEIGHT = 500
"""A sweep can expire this many single tasks before cron starts the next, even on a distant bucket.
Either way all tasks are expired, so the exact value only affects order and cost."""

TASKS_PER_WEIGHT = 10
"""The tasks of a batch share their requests, but each task has its own hook calls."""


def weight_of(entry: Entry) -> int:
    """Return the effort of expiring a batch, where a single task counts as 1."""
    return math.ceil(entry.count / TASKS_PER_WEIGHT)


def is_backlog(weight: int) -> bool:
    """Return whether late batches with this total weight are an overdue backlog."""
    return weight > MAX_ORDINARY_WEIGHT
