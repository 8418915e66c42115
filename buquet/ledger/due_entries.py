"""Selects entries by their due time with SQL. A listing would take a request for each shard."""

from datetime import timedelta

from buquet.clock import EPOCH
from buquet.core import keys
from buquet.store.base import Listed, LocalSqlStore

_SHARDS = ", ".join(f"('{digit}')" for digit in keys.SHARD_DIGITS)

# CROSS JOIN fixes the order of the loops, so SQLite seeks once in each shard.
IN_EACH_SHARD = f"""
    WITH shards (digit) AS (VALUES {_SHARDS})
    SELECT key, modified FROM shards CROSS JOIN buquet_objects
    WHERE key > max(:after, :minute || digit || :first) AND key < :minute || digit || :end
"""  # noqa: S608 -- it is built from constants


def select_due_entries(
    store: LocalSqlStore, since: float, until: float, *, after: str
) -> list[Listed]:
    """Return the entries after a key that are due between two times, in the order of their keys."""
    rows: list[tuple[str, int]] = []
    for minute, first, end in keys.shard_ranges(since, until):
        rows += store.select(IN_EACH_SHARD, after=after, minute=minute, first=first, end=end)
    return [Listed(key, EPOCH + timedelta(microseconds=modified)) for key, modified in sorted(rows)]
