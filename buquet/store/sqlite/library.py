"""What buquet needs of the SQLite library that Python uses."""

from __future__ import annotations

import sqlite3

from buquet.errors import StoreUnsuitable

LOWEST = (3, 24)
"""The first version with `INSERT … ON CONFLICT`."""

ADVICE = "Upgrade the system's SQLite, or use a Python that brings its own, as uv's and conda's do."


def require_version() -> None:
    """Raise `StoreUnsuitable` if the library is too old."""
    if sqlite3.sqlite_version_info < LOWEST:
        found, lowest = (".".join(map(str, each)) for each in (sqlite3.sqlite_version_info, LOWEST))
        detail = f"Python uses SQLite {found}, and buquet needs {lowest} or newer. {ADVICE}"
        raise StoreUnsuitable("a recent SQLite", detail)
