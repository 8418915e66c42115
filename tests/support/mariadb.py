"""A real MariaDB server for the site."""

import getpass
import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest
from django.db import connections


@contextmanager
def running_mariadb() -> Iterator[None]:
    """A server that listens on a socket in a folder, and is the database `mariadb` of the site."""
    import pymysql  # `make test` imports this module, but doesn't install the driver.

    pymysql.install_as_MySQLdb()  # Django's own choice, mysqlclient, needs a compiler
    program = shutil.which("mariadbd", path=f"{os.environ['PATH']}:/usr/sbin")
    if not program:
        pytest.skip("There is no MariaDB: install Debian's package mariadb-server.")
    with tempfile.TemporaryDirectory(prefix="buquet-") as folder:
        path = f"{folder}/socket"
        command = [
            program,
            "--no-defaults",
            f"--user={getpass.getuser()}",
            f"--datadir={folder}",
            f"--socket={path}",
            "--skip-networking",
            "--skip-grant-tables",  # so it starts in an empty folder
            "--character-set-server=utf8mb4",
            "--innodb-flush-log-at-trx-commit=0",
            "--innodb-log-file-size=8M",
        ]
        with subprocess.Popen(command) as server:
            try:
                with _connect(server, path) as connection:
                    connection.query("CREATE DATABASE site")
                connections.settings["mariadb"] = connections.settings["default"] | {
                    "ENGINE": "django.db.backends.mysql",
                    "NAME": "site",
                    "HOST": path,
                    "CONN_MAX_AGE": None,
                }
                yield
                connections["mariadb"].close()
                del connections["mariadb"], connections.settings["mariadb"]
            finally:
                server.kill()


def _connect(server: subprocess.Popen[bytes], path: str):
    import pymysql

    deadline = time.monotonic() + 60
    while server.poll() is None and time.monotonic() < deadline:
        with suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
            probe.connect(path)  # PyMySQL leaks the socket of a try that fails
            return pymysql.connect(unix_socket=path)
        time.sleep(0.05)
    pytest.fail("MariaDB did not start. Its output says why.")
