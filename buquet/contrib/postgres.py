"""The public import of the PostgreSQL store. See docs/postgres.md."""

from buquet.contrib import protect_queues_from_alembic
from buquet.store.postgres import PostgresStore

__all__ = ["PostgresStore"]

protect_queues_from_alembic()  # for an app that calls `connect` without an integration
