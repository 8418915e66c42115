"""Stores a row's task only once, however often and however late the row is relayed.

A key is not enough: it is free once its task has ended, and a repeated debounce would bring back an
old input. So the write that stores the task also adds the row's receipt to the batch.
"""

from __future__ import annotations

from buquet.client.submit import insert
from buquet.client.submit.build import Item
from buquet.core import id_runs
from buquet.core.model import Batch, Task, changed
from buquet.core.transitions import Facts
from buquet.ledger.ledger import Edit, Ledger
from buquet.store.patience import one_operation

MAX_RECEIPTS = 16
"""How many receipts a batch keeps."""


class _AlreadyStored(Exception):
    """Raised with the batch if it already has the row's receipt."""


class _MayBeStored(Exception):
    """The batch may have dropped the row's receipt."""


class Delivery:
    """The submit of one row, which checks receipts within the submit's write."""

    def __init__(self, ledger: Ledger, item: Item, receipt: str) -> None:
        self._ledger, self._item, self._receipt = ledger, item, receipt
        self._dependencies = id_runs.by_batch(item.needs)
        self._newest_seen = ""

    @one_operation
    def submit(self) -> Task | None:
        """Return the task, stored now or earlier; or None, to be called again if the row exists.

        A row is deleted before the next one with its key is submitted. So if it still exists, its
        receipt was not among those that the batch had dropped.
        """
        try:
            return insert.store(self._ledger, [self._item], guard=self._guard)[0]
        except _AlreadyStored as found:
            return self._ledger.payloads.fill(found.args[0].tasks[-1])
        except _MayBeStored:
            return None

    def _guard(self, edit: Edit) -> Edit:
        """Make an edit check for the receipt first, and then add it."""

        def edit_once(batch: Batch, facts: Facts) -> Batch:
            receipts = batch.extra.get("receipts", [])
            if self._receipt in receipts:
                raise _AlreadyStored(batch)
            new = edit(batch, facts)
            if batch.id in self._dependencies and new.tasks == batch.tasks:  # only marked
                return new
            if len(receipts) >= MAX_RECEIPTS and self._newest_seen not in receipts:
                self._newest_seen = receipts[-1]
                raise _MayBeStored
            return changed(
                new, extra={**new.extra, "receipts": [*receipts, self._receipt][-MAX_RECEIPTS:]}
            )

        return edit_once
