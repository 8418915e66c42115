"""Integrations: Alembic, Django, Flask, OpenTelemetry, PyInstaller, SQLAlchemy."""

import sys

from buquet import lazy

# Pickles of 0.11 name two modules that are gone. This package stands in for them.
__getattr__ = lazy.exports(
    __name__, {"sqlalchemy.outbox": ["Outbox"], "sqlalchemy.table": ["MissingOutboxTable"]}
)[0]
sys.modules.update(
    (f"{__name__}.{former}", sys.modules[__name__])
    for former in ("sqlalchemy_outbox", "sqlalchemy_table")
)


def protect_queues_from_alembic(*_arguments: object, **_keywords: object) -> None:
    """Load `buquet.contrib.alembic` if Alembic is imported by now. This can listen to any event."""
    # A module named `alembic` could be the app's own folder of migrations.
    if hasattr(sys.modules.get("alembic.autogenerate"), "comparators"):
        import buquet.contrib.alembic  # noqa: F401, PLC0415
