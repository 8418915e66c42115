"""Empty stores for the rows of the `django` group."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property
from pathlib import Path

from scripts.bench import redis_server
from tests.support.postgres import Postgres, postgres_programs, postgres_server


class Stores(ExitStack):
    """Gives out stores. All PostgreSQL databases share a server, which stops on exit."""

    @contextmanager
    def empty(self, store: str, where: Path) -> Iterator[str]:
        """Give the URL of an empty store. A SQLite file goes in the given folder."""
        if store == "postgres":
            yield self._postgres.create_database()
        elif store == "redis":
            with redis_server.server() as socket:
                yield f"unix://{socket}"
        else:
            yield f"sqlite:///{where / 'queue.db'}"

    @cached_property
    def _postgres(self) -> Postgres:
        return self.enter_context(postgres_server(fsync=True))


def missing(store: str) -> str | None:
    """Return what to install for a store, or None if it's available."""
    if store == "redis" and redis_server.version() is None:
        return "There is no redis-server on PATH: install Debian's package redis-server."
    if store == "postgres" and postgres_programs() is None:
        return "There is no PostgreSQL: install Debian's package postgresql."
    return None
