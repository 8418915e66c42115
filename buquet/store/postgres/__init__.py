"""A store in a PostgreSQL table. See docs/postgres.md."""

from buquet.store.postgres.store import PostgresStore

__all__ = ["PostgresStore"]
