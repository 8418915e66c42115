"""Reads or searches many rows with one statement."""

from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime

from attrs import frozen

from buquet.concurrency.shield import shielded
from buquet.store.base import Listed, Stored
from buquet.store.bulk_reads import MAX_BYTES_PER_READ, ObjectFilter
from buquet.store.postgres.arrays import text_array
from buquet.store.postgres.connection import Row

# `length` doesn't fetch a large body. Without the LIMIT, the planner might scan the whole table.
READ = """SELECT body, etag FROM (
        SELECT body, etag, number, sum(length(body))
            OVER (ORDER BY number ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS bytes_before
        FROM unnest($1::text[]) WITH ORDINALITY AS wanted (wanted_key, number)
        LEFT JOIN LATERAL (SELECT * FROM {table} WHERE key = wanted_key LIMIT 1) AS found ON true
    ) AS sized WHERE coalesce(bytes_before, 0) < $2::text::int ORDER BY number"""

MAX_ROWS_PER_SEARCH = 5000
MAX_BYTES_PER_SEARCH = 32 * 2**20
"""One statement examines only this much, so that a large table doesn't make it time out."""

# The body isn't parsed, since PostgreSQL refuses some JSON. With OFFSET, it's converted only once.
# The row that reaches a limit is always returned, and the next statement continues from there.
SEARCH = """SELECT key, extract(epoch FROM modified)::text, is_last::text FROM (
        SELECT *, sum(size) OVER so_far - size AS bytes_before,
            count(*) OVER so_far = $4::text::int
                OR sum(size) OVER so_far >= $5::text::int AS is_last
        FROM (
            SELECT key COLLATE "C", body, modified,
                CASE WHEN modified >= $3::text::timestamptz THEN {size} ELSE 0 END AS size
            FROM {{table}} WHERE key COLLATE "C" > $1 AND key COLLATE "C" < $2
            ORDER BY 1 LIMIT $4::text::int
        ) AS page WINDOW so_far AS (ORDER BY key ROWS UNBOUNDED PRECEDING)
    ) AS sized WHERE CASE WHEN bytes_before < $5::text::int THEN is_last OR (
        modified >= $3::text::timestamptz AND (SELECT {conditions} FROM (
            SELECT lower(encode(body, 'escape') COLLATE "C") AS content OFFSET 0) AS converted)
    ) END ORDER BY key"""
HAS_WORD = """strpos(content, encode(${}, 'escape')) > 0"""
IS_UPDATED_BEFORE = """${} > ANY(string_to_array(content, '"updated_at":"'))"""


@frozen
class PostgresBulkReads:
    """Implements `BulkReads`."""

    _request: Callable[..., Sequence[Row]]
    """Takes the kind of request, a query and its values. Without a table, it returns no rows."""

    def read(self, keys: Sequence[str]) -> Iterator[tuple[str, Stored | None]]:
        """Yield each key in order, with its object or None."""
        while keys:
            with shielded():
                rows = self._request("get", READ, text_array(keys), str(MAX_BYTES_PER_READ))
            rows = rows or [(b"", b"")] * len(keys)
            for key, (body, etag) in zip(keys, rows, strict=False):
                yield key, Stored(body, etag.decode()) if etag else None
            keys = keys[len(rows) :]

    def search(self, prefix: str, wanted: ObjectFilter, *, after: str = "") -> Iterator[Listed]:
        """List the keys under a prefix whose objects pass a filter, and perhaps a few others."""
        query, values = _search_statement(prefix, wanted)
        after = max(after, prefix)
        while True:
            with shielded():
                rows = self._request("list", query, after, *values)
            for key, modified, _ in rows:
                yield Listed(key.decode(), datetime.fromtimestamp(float(modified), UTC))
            if not rows or rows[-1][2] != b"true":
                return
            after = rows[-1][0].decode()


def _search_statement(prefix: str, wanted: ObjectFilter) -> tuple[str, list[str | bytes]]:
    """Return a query, and its values from `$2` on. Search text goes only into the values."""
    prefix_end = prefix[:-1] + chr(ord(prefix[-1]) + 1)
    values: list[str | bytes] = [prefix_end, wanted.written_since.isoformat()]
    values += (str(MAX_ROWS_PER_SEARCH), str(MAX_BYTES_PER_SEARCH))

    def bind(condition: str, value: str | bytes) -> str:
        values.append(value.lower())
        return condition.format(len(values) + 1)

    conditions = [" OR ".join(bind(HAS_WORD, word) for word in group) for group in wanted.words]
    if wanted.updated_before:
        conditions.append(bind(IS_UPDATED_BEFORE, wanted.updated_before))
    joined = " AND ".join(f"({condition})" for condition in conditions)
    return SEARCH.format(conditions=joined or "true", size="length(body)" if joined else 0), values
