"""Loads `buquet.contrib.alembic`, but only in programs that use Alembic."""

import sys


def protect_queues_from_alembic(*_arguments: object, **_keywords: object) -> None:
    """Load the integration if Alembic is imported by now. This can listen to any event."""
    # A module named `alembic` could be the app's own folder of migrations.
    if hasattr(sys.modules.get("alembic.autogenerate"), "comparators"):
        import buquet.contrib.alembic  # noqa: F401, PLC0415
