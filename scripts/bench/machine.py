"""What the figures were measured on."""

import os
import platform
import re
import sqlite3
from importlib.metadata import requires, version


def machine() -> dict[str, str]:
    """Return what a reader must know of this machine, and the versions of what is on it."""
    return {
        "Python": platform.python_version(),
        "cores": str(_cores()),
        "platform": platform.platform(),
        "SQLite": sqlite3.sqlite_version,
        "buquet": version("buquet"),
    } | {name: version(name) for name in _dependencies()}


def _cores() -> int | None:
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()


def _dependencies() -> list[str]:
    found = [re.match(r"[\w.-]+", it) for it in requires("buquet") or [] if "win32" not in it]
    return sorted(match[0] for match in found if match)
