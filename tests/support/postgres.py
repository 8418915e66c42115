"""A real PostgreSQL server for the site."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from django.db import connections


class Postgres:
    """A PostgreSQL server of our own, that listens on a socket in a folder."""

    def __init__(self, programs: Path, folder: Path) -> None:
        self._programs = programs
        self._folder = folder
        self._user = "postgres" if os.getuid() == 0 else None  # it refuses to run as root
        if self._user:
            shutil.chown(folder, self._user)
        self._call("initdb", "--no-sync", "--auth=trust", "--username=postgres")
        self.control("start")

    def control(self, action: str) -> None:
        """Start, restart or stop it, and wait until that is done."""
        settings = f"-c listen_addresses='' -c fsync=off -k {self._folder}"
        log = self._folder / "log"
        self._call("pg_ctl", "-w", "-m", "immediate", "-o", settings, "-l", str(log), action)

    def _call(self, program: str, *arguments: str) -> None:
        subprocess.run(
            [self._programs / program, "-D", self._folder / "data", *arguments],
            user=self._user,
            cwd=self._folder,
            check=True,
            timeout=60,
            stdout=subprocess.DEVNULL,
        )


@contextmanager
def running_postgres() -> Iterator[Postgres]:
    """A running server, which is the database `postgres` of the site."""
    programs = sorted(Path("/usr/lib/postgresql").glob("*/bin"))
    if not programs:
        pytest.skip("There is no PostgreSQL: install Debian's package postgresql.")
    with tempfile.TemporaryDirectory(prefix="buquet-") as name:
        server = Postgres(programs[-1], Path(name))
        connections.settings["postgres"] = connections.settings["default"] | {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": "postgres",
            "USER": "postgres",
            "HOST": name,
            "CONN_MAX_AGE": None,
        }
        yield server
        connections["postgres"].close()
        del connections["postgres"], connections.settings["postgres"]
        server.control("stop")
