"""Real PostgreSQL and PgBouncer servers on loopback."""

import os
import secrets
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

USER = "postgres" if hasattr(os, "getuid") and os.getuid() == 0 else None
"""The servers refuse to run as root."""

AUTHENTICATION = """
local all all trust
host all postgres 127.0.0.1/32 trust
host all all 127.0.0.1/32 scram-sha-256
"""
"""Only the superuser needs no password."""


class Postgres:
    """A server of our own, which listens on a port and on a socket in its folder."""

    def __init__(self, programs: Path, folder: Path, *, fsync: bool) -> None:
        self.folder = folder
        self.port = free_port()
        self._programs = programs
        self._fsync = fsync
        self._call("initdb", "--no-sync", "--username=postgres", "--auth=trust", "--encoding=UTF8")
        (folder / "data/pg_hba.conf").write_text(AUTHENTICATION)
        self.control("start")

    def control(self, action: str, mode: str = "immediate") -> None:
        """Start, restart or stop it, and wait until that is done. The default mode is a crash."""
        settings = f"-h 127.0.0.1 -p {self.port} -k {self.folder} -c fsync={self._fsync}"
        log = self.folder / "log"
        self._call("pg_ctl", "-w", "-m", mode, "-o", settings, "-l", str(log), action)

    def url(self, database: str = "postgres", login: str = "postgres") -> str:
        return f"postgresql://{login}@127.0.0.1:{self.port}/{database}"

    def create_database(self, options: str = "") -> str:
        """Create an empty database, and return its URL."""
        name = f"db_{secrets.token_hex(4)}"
        self.run(self.url(), f"CREATE DATABASE {name} {options}")
        return self.url(name)

    def run(self, url: str, statement: str) -> str:
        """Run SQL in a database, and return its output."""
        command = [self._programs / "psql", "-XAtq", "-v", "ON_ERROR_STOP=1", "-c", statement, url]
        return subprocess.check_output(command, text=True, timeout=60).strip()

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspend all its processes. The kernel still accepts connections and requests."""
        pid = (self.folder / "data/postmaster.pid").read_text().split()[0]
        postmaster = psutil.Process(int(pid))
        postmaster.suspend()
        processes = [postmaster, *postmaster.children()]
        try:
            _send(processes, signal.SIGSTOP)
            yield
        finally:
            _send(processes, signal.SIGCONT)

    def _call(self, program: str, *arguments: str) -> None:
        subprocess.run(
            [self._programs / program, "-D", self.folder / "data", *arguments],
            user=USER,
            cwd=self.folder,
            check=True,
            timeout=60,
            stdout=subprocess.DEVNULL,
        )


def _send(processes: list[psutil.Process], number: int) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def free_port() -> int:
    """Return a port below those of outgoing connections, which could take it during a restart."""
    while True:
        port = 10_000 + secrets.randbelow(10_000)
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port


def postgres_programs() -> Path | None:
    """Return the folder with the programs of Debian's newest PostgreSQL, if there is one."""
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    return found[-1].parent if found else None


@contextmanager
def _server_folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="buquet-") as name:
        if USER:
            shutil.chown(name, USER)
        yield Path(name)


@contextmanager
def postgres_server(*, fsync: bool = False) -> Iterator[Postgres]:
    """Run a new server."""
    programs = postgres_programs()
    if programs is None:
        pytest.skip("There is no PostgreSQL: install Debian's package postgresql.")
    with _server_folder() as folder:
        server = Postgres(programs, folder, fsync=fsync)
        try:
            yield server
        finally:
            server.control("stop")


@contextmanager
def pgbouncer(server: Postgres) -> Iterator[int]:
    """Run PgBouncer in transaction mode in front of a server, and yield its port."""
    from tests.support.helpers import wait_until

    program = shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")
    assert program, "There is no PgBouncer: install Debian's package pgbouncer."
    port = free_port()
    with _server_folder() as folder:
        (folder / "pgbouncer.ini").write_text(
            f"[databases]\n* = host=127.0.0.1 port={server.port} user=postgres\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
            "auth_type = any\npool_mode = transaction\ndefault_pool_size = 2\n"
            # Each transaction then gets another server connection than the last.
            "server_round_robin = 1\n"
        )
        command = [program, "--quiet", folder / "pgbouncer.ini"]
        with subprocess.Popen(command, user=USER, cwd=folder) as process:
            try:
                wait_until(lambda: _is_listening(port))
                yield port
            finally:
                process.kill()


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def running_postgres() -> Iterator[Postgres]:
    """Run a new server, as the database `postgres` of the Django test project."""
    from django.db import connections

    with postgres_server() as server:
        connections.settings["postgres"] = connections.settings["default"] | {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": "postgres",
            "USER": "postgres",
            "HOST": "127.0.0.1",
            "PORT": server.port,
            "CONN_MAX_AGE": None,
        }
        yield server
        connections["postgres"].close()
        del connections["postgres"], connections.settings["postgres"]
