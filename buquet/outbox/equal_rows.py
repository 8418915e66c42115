"""Finds the equal unique calls that 0.14 has left in the outbox, so that they make one task.

Such rows have no `twin_receipt`. Stored one by one, each would make a task if a worker were quick.
"""

from collections.abc import Iterator
from datetime import datetime
from functools import partial
from itertools import chain, islice, takewhile
from typing import cast

from attrs import define, field

from buquet.client.intake import Intake
from buquet.client.submit import unique
from buquet.client.submit.build import Item
from buquet.client.transactions.calls import DeferredCall
from buquet.client.transactions.submits import DeferredSubmit
from buquet.outbox import rows
from buquet.outbox.rows import Row

MAX_EQUAL_ROWS = 500
"""How many rows can join the one before them. Each adds a receipt to a batch that they all read."""


@define(eq=False)
class EqualRows:
    """The rows right behind a row that repeat its call, and take effect in the same write.

    They are read only once the row proves to be unstored. Otherwise each would read all the rest.
    """

    _intake: Intake
    _unread: Iterator[Row]
    item: Item
    """What to store for all of them."""
    receipts: list[str] = field(factory=list, init=False)
    """Empty until they are read."""

    def read(self) -> None:
        """Read the rows, unless that is done."""
        row = None
        for row in self._unread:
            self.receipts.append(rows.receipt_in(row))
        if row and unique.key_of(self.item).is_replacing:  # which also moves the task's times
            self.item = cast(DeferredSubmit, rows.decode(row, self._intake)).item


def may_have_equal_rows(row: Row, call: DeferredCall, now: datetime) -> bool:
    """Return whether a row is of 0.14, and has a unique call that later calls could join."""
    if not isinstance(call, DeferredSubmit) or call.task_id or rows.call_id_in(row.name):
        return False
    deadline = call.item.options.get("expires_at")
    # After an outage, a later call may still be in time.
    return not (call.item.order_key or (deadline and deadline <= now))


def find(row: Row, item: Item, later: Iterator[Row], intake: Intake) -> EqualRows | None:
    """Return the rows at the start of `later` that repeat a row's call, if there are any."""
    equal = takewhile(partial(rows.has_equal_call, row), islice(later, MAX_EQUAL_ROWS))
    first = next(equal, None)
    return first and EqualRows(intake, chain([first], equal), item)
