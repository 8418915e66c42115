"""Puts a recorded queue back into a store, with the clock where the recording left it."""

import sqlite3
from contextlib import closing
from datetime import UTC, datetime

import psycopg
import sqlalchemy as sa
from attrs import evolve

from buquet.contrib.postgres import PostgresStore
from buquet.store import MemoryStore
from buquet.store.s3 import S3Store
from buquet.store.sqlite import SqliteStore
from buquet.testing import FakeClock
from tests.support.s3_servers import new_prefix


def clock_of(recorded):
    return FakeClock(datetime.fromisoformat(recorded["reported"]["now"]))


def objects(recorded):
    for key, (_, microseconds, body) in recorded["objects"].items():
        yield key, datetime.fromtimestamp(microseconds / 1e6, UTC), body.encode()


def in_memory(recorded, clock):
    store = MemoryStore()
    for key, modified, body in objects(recorded):
        store.clock = FakeClock(modified)
        store.put(key, body)
    store.clock = clock
    return store


def in_sqlite(recorded, clock, path):
    """Write the file as the release did, without any of today's code."""
    with closing(sqlite3.connect(path)) as file, file:
        for statement in recorded["sqlite"]["schema"]:
            file.execute(statement)
        file.executemany(
            "INSERT INTO buquet_objects (key, etag, modified, body)"
            " VALUES (?, ?, ?, CAST(? AS BLOB))",
            [(key, *row) for key, row in recorded["objects"].items()],
        )
    return SqliteStore(path, clock=clock)


def database(statements, path):
    """Create an app's SQLite database, and return an engine for it."""
    with closing(sqlite3.connect(path)) as file:
        file.executescript("\n".join(statements))
    return sa.create_engine(f"sqlite:///{path}", poolclass=sa.pool.NullPool)


def table_of(recorded):
    """Return the name of a PostgreSQL queue's table. Up to 0.13, it was in the default schema."""
    return recorded.get("table", "public.buquet")


def in_postgres(recorded, clock, url):
    """Create and fill the table as the release did, without any of today's code."""
    table = table_of(recorded)
    with psycopg.connect(url) as database:
        for statement in recorded["schema"]:
            database.execute(statement)
        for key, modified, body in objects(recorded):
            etag = recorded["objects"][key][0]
            database.execute(
                f"INSERT INTO {table} (key, etag, modified, body) VALUES (%s, %s, %s, %s)",
                (key, etag, modified, body),
            )
    return BackdatedPostgresStore(url, clock=clock)


class BackdatedPostgresStore(PostgresStore):
    """Takes the time from the fake clock, since a server's clock can't be set."""

    def now(self):
        return self.clock.now()

    latest = now


def in_bucket(recorded, clock, server):
    """Upload the objects with plain boto3, without any of today's code."""
    prefix = new_prefix()
    store = BackdatedS3Store(server.bucket, prefix, endpoint_url=server.endpoint, clock=clock)
    store.modified = {}
    with closing(server.client()) as client:
        for key, modified, body in objects(recorded):
            client.put_object(Bucket=server.bucket, Key=f"{prefix}/{key}", Body=body)
            store.modified[key] = modified
    return store


class BackdatedS3Store(S3Store):
    """Takes its times from the fake clock, since a server's clock can't be set."""

    def now(self):
        return self.clock.now()

    latest = now

    def put(self, key, body, **conditions):
        self.modified.setdefault(key, self.now())  # another thread may list it at once
        etag = super().put(key, body, **conditions)
        if isinstance(etag, str):
            self.modified[key] = self.now()
        return etag

    def list(self, prefix, **options):
        page = super().list(prefix, **options)
        return [evolve(each, modified=self.modified[each.key]) for each in page]
