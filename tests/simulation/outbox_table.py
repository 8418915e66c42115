"""An outbox table in memory, for buquet's own relay. Earlier releases can't load this module."""

import operator
from collections import Counter, namedtuple
from collections.abc import Callable
from datetime import datetime

from attrs import define, field, frozen

from buquet.outbox.rows import Row
from buquet.outbox.table import Table
from tests.simulation.outbox_rules import OutboxRules

COMPARISONS = {
    "": operator.eq,
    "gt": operator.gt,
    "gte": operator.ge,
    "lt": operator.lt,
    "lte": operator.le,
    "in": lambda value, given: value in given,
    "contains": operator.contains,
    "endswith": str.endswith,
}


@frozen
class Condition:
    holds: Callable[[Row], bool]

    def __and__(self, other):
        return Condition(lambda row: self.holds(row) and other.holds(row))

    def __or__(self, other):
        return Condition(lambda row: self.holds(row) or other.holds(row))

    def __invert__(self):
        return Condition(lambda row: not self.holds(row))


@define(eq=False)
class MemoryTable(Table):
    """It always answers at once. A process stalls or dies at the store call next to a query."""

    _now: Callable[[], datetime]
    rows: dict[int, Row]
    _rules: OutboxRules
    database: str = field(default="app", init=False)
    sql_shell = sweep_command = tenant_advice = ""
    errors = ()
    missing_error = ConnectionError

    def where(self, **lookups):
        def matches(row, lookup):
            column, _, comparison = lookup.partition("__")
            return COMPARISONS[comparison](getattr(row, column), lookups[lookup])

        return Condition(lambda row: all(matches(row, each) for each in lookups))

    def _matching(self, condition):
        return list(filter(condition.holds, self.rows.values()))

    def select(self, condition, *columns, limit=None):
        rows = self._matching(condition)[:limit]
        if columns in (Row._fields, ("id",)):
            return rows
        selected = namedtuple("Selected", columns)
        return [selected(*(getattr(row, column) for column in columns)) for row in rows]

    def count_by_backend(self, condition):
        return Counter(row.backend for row in self._matching(condition))

    def still_has(self, row_id):
        return row_id in self.rows

    def update(self, condition, **values):
        rows = self._matching(condition)
        for row in rows:
            self.rows[row.id] = row._replace(**values)
            if error := values.get("error"):
                self._rules.see_refused_row(row.id, error)
        return bool(rows)

    def delete(self, row_id):
        if self.rows.pop(row_id, None) is None:
            return False
        self._rules.see_deleted_row(row_id)
        return True

    def query_postgresql(self, sql):
        return []

    def now(self):
        return self._now()

    def is_in_transaction(self):
        return False

    def needs_callers_thread(self):
        return True

    def take_write_lock(self):
        pass

    def harmless_read(self):
        return self.where()
