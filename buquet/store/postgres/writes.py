"""The statements that write objects. Each returns the keys that it has written."""

from collections.abc import Sequence
from operator import attrgetter

from buquet.store.base import Change
from buquet.store.postgres.arrays import bytea_array, text_array

INSERT = "INSERT INTO {table} (key, body, etag, modified) VALUES ($1, $2, $3, now())"
CHANGES = "SET body = $2, etag = $3, modified = now()"
CREATE = f"{INSERT} ON CONFLICT (key) DO NOTHING RETURNING key"
UPSERT = f"{INSERT} ON CONFLICT (key) DO UPDATE {CHANGES} RETURNING key"
UPDATE = f"UPDATE {{table}} {CHANGES} WHERE key = $1 AND etag = $4 RETURNING key"

GROUP = """WITH written AS (
    INSERT INTO {table} AS stored (key, body, etag, modified)
    SELECT key, body, $1, coalesce(nullif(copied_at, '')::timestamptz, now())
    FROM unnest($2::text[], $3::bytea[], $4::text[], $5::text[])
        AS change (key, body, if_match, copied_at)
    WHERE if_match = '' OR EXISTS (SELECT FROM {table} AS found
        WHERE found.key = change.key AND found.etag = if_match FOR NO KEY UPDATE)
    ON CONFLICT (key) DO UPDATE SET body = excluded.body, etag = $1, modified = excluded.modified
        WHERE stored.key <> ALL($6::text[])
    RETURNING key, modified
), added AS (
    INSERT INTO {table} (key, body, etag, modified)
    SELECT entry, '', $1, modified
    FROM unnest($7::text[], $8::text[]) AS adding (key, entry) JOIN written USING (key)
    ON CONFLICT (key) DO UPDATE SET body = '', etag = $1, modified = excluded.modified
)"""
"""One INSERT both creates and replaces objects, so it locks them in the order of the arrays. With a
separate UPDATE, two groups could deadlock. The entries follow once all objects are locked."""

DROPS = """dropped AS (
    DELETE FROM {table} WHERE key = ANY(ARRAY(SELECT entry
        FROM unnest($9::text[], $10::text[]) AS dropping (key, entry) JOIN written USING (key)))
)"""
"""This needs the DELETE privilege even if it matches no row, and a producer may lack that."""


def write_statement(changes: Sequence[Change], etag: str) -> tuple[str, list[str | bytes]]:
    """Return the query and values that make some changes, and give their objects an etag."""
    first = changes[0]
    if len(changes) > 1 or first.add or first.drop or first.modified:
        return _group_statement(sorted(changes, key=attrgetter("key")), etag)
    # These simple statements take the server less time to plan.
    if first.if_match:
        return UPDATE, [first.key, first.body, etag, first.if_match]
    return CREATE if first.if_absent else UPSERT, [first.key, first.body, etag]


def _group_statement(changes: Sequence[Change], etag: str) -> tuple[str, list[str | bytes]]:
    owner_by_added = {key: each.key for each in changes for key in each.add if key not in each.drop}
    owner_by_dropped = {key: each.key for each in changes for key in each.drop}
    values: list[str | bytes] = [
        etag,
        text_array(each.key for each in changes),
        bytea_array(each.body for each in changes),
        text_array(each.if_match or "" for each in changes),
        text_array(each.modified.isoformat() if each.modified else "" for each in changes),
        text_array(each.key for each in changes if each.if_absent),
        text_array(owner_by_added.values()),
        text_array(owner_by_added),
    ]
    if not owner_by_dropped:
        return f"{GROUP} SELECT key FROM written", values  # noqa: S608 -- of constants
    values += [text_array(owner_by_dropped.values()), text_array(owner_by_dropped)]
    return f"{GROUP}, {DROPS} SELECT key FROM written", values  # noqa: S608 -- of constants
