"""A store in a PostgreSQL table. See docs/postgres.md."""

from buquet.contrib.postgres.store import PostgresStore

__all__ = ["PostgresStore"]
