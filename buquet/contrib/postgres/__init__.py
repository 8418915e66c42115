"""A store in a PostgreSQL table. See docs/postgres.md."""

from buquet import ConfigurationError

try:
    import psycopg  # noqa: F401 -- only to explain its absence
except ImportError as error:
    raise ConfigurationError(
        f"A queue in PostgreSQL needs psycopg 3, which can't be imported: {error}. Install buquet "
        'with the extra "postgres", or run: pip install "psycopg[binary]"'
    ) from error

from buquet.contrib.postgres.store import PostgresStore

__all__ = ["PostgresStore"]
