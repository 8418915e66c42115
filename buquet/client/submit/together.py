"""Stores many unique tasks in one commit. Each has its own batch, so each would need a write."""

from collections.abc import Sequence
from typing import NamedTuple

from buquet.client.submit import unique
from buquet.client.submit.build import Item
from buquet.core import dependencies, index
from buquet.core.model import Batch, Task
from buquet.core.transitions import Facts
from buquet.errors import BuquetError, StoreUnclear
from buquet.ledger.ledger import Ledger
from buquet.ledger.reader import SINGLE_BATCH_ERRORS, Loaded
from buquet.store.base import unclear_submit_error

MAX_TASKS_PER_COMMIT = 100
"""A commit keeps the other writers of a SQLite file waiting."""


class KeyedItem(NamedTuple):
    """A unique item with its key, and the id of that key's batch."""

    item: Item
    key: unique.UniqueKey
    batch_id: str


class _Draft(NamedTuple):
    old: Loaded
    new: Batch
    facts: Facts
    task: Task


def keyed(item: Item) -> KeyedItem | None:
    """Return an item with its key, if that one key's batch alone decides what its submit does."""
    if item.needs or item.order_key or not item.is_unique:
        return None
    key = unique.key_of(item)
    return None if unique.equivalent_keys(item, key) else KeyedItem(item, key, key.batch_id)


def store(ledger: Ledger, items: Sequence[KeyedItem]) -> list[Task | BuquetError | None]:
    """Try once to store items that have different keys, with one read and one commit.

    Returns:
        For each item, its task or the store's error. None means that it is left to `unique.store`,
        because it has lost a race, or its submit raises.
    """
    try:
        found = ledger.load_objects([each.batch_id for each in items if not each.key.is_random])
    except SINGLE_BATCH_ERRORS:
        return [None] * len(items)
    drafts = [_draft(ledger, each, found.get(each.batch_id)) for each in items]
    sent = [each for each in drafts if each and each.new is not each.old.batch]
    answers = iter(ledger.commit_many([(*each[:3], {}) for each in sent]) if sent else ())
    results: list[Task | BuquetError | None] = []
    for draft in drafts:
        answer = draft and (draft.old if draft.new is draft.old.batch else next(answers))
        if draft and isinstance(answer, Loaded):
            if draft.old.etag:
                ledger.wake(dependencies.batches_to_wake(draft.old.batch, draft.new))
            results.append(draft.task)
        elif draft and isinstance(answer, StoreUnclear):
            results.append(unclear_submit_error([draft.task.id], answer))
        else:
            results.append(answer if isinstance(answer, BuquetError) else None)
    return results


def _draft(ledger: Ledger, each: KeyedItem, old: Loaded | None) -> _Draft | None:
    old = old or Loaded(index.new_batch(each.batch_id, each.item.task_type), None)
    facts = ledger.facts()  # each has its own time, so that they run in order
    found: list[Task] = []
    try:
        settled = ledger.settle(old.batch, facts)
        new = unique.submit_edit(ledger, each.key, each.item, found)(settled, facts)
    except BuquetError:
        return None
    return _Draft(old, new, facts, found[0])
