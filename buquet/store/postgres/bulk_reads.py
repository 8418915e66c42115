"""Reads many rows with one statement."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from attrs import frozen

from buquet.store.base import Stored
from buquet.store.bulk_reads import MAX_BYTES_PER_READ
from buquet.store.postgres.arrays import text_array
from buquet.store.postgres.connection import Row

# `length` doesn't fetch a large body. Without the LIMIT, the planner might scan the whole table.
READ = """SELECT body, etag FROM (
        SELECT body, etag, number, sum(length(body))
            OVER (ORDER BY number ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS bytes_before
        FROM unnest($1::text[]) WITH ORDINALITY AS wanted (wanted_key, number)
        LEFT JOIN LATERAL (SELECT * FROM {table} WHERE key = wanted_key LIMIT 1) AS found ON true
    ) AS sized WHERE coalesce(bytes_before, 0) < $2::text::int ORDER BY number"""


@frozen
class PostgresBulkReads:
    """Implements `BulkReads`."""

    _request: Callable[..., Sequence[Row]]
    """Takes the kind of request, a query and its values. Without a table, it returns no rows."""

    def read(self, keys: Sequence[str]) -> Iterator[tuple[str, Stored | None]]:
        """Yield each key in order, with its object or None."""
        while keys:
            rows = self._request("get", READ, text_array(keys), str(MAX_BYTES_PER_READ))
            rows = rows or [(b"", b"")] * len(keys)
            for key, (body, etag) in zip(keys, rows, strict=False):
                yield key, Stored(body, etag.decode()) if etag else None
            keys = keys[len(rows) :]
