"""Fill and inspect SQLite files."""

import sqlite3
import subprocess
import sys
from contextlib import closing

from buquet import Worker, connect

RELEASED = """
from buquet import Worker, connect
queue = connect("sqlite:///queue.db")
worker = Worker(queue)
worker.task("mail")(lambda input, context: 7)
print(queue.submit("mail", 1).id)
worker.drain()
"""


def query(path, text):
    with closing(sqlite3.connect(path)) as connection:
        return connection.execute(text).fetchall()


def rows(path):
    return query(path, "SELECT * FROM buquet_objects ORDER BY key")


def fill(path, count=100):
    with connect(f"sqlite:///{path}") as queue:
        worker = Worker(queue)
        worker.task("mail")(lambda input, context: None)
        for _ in range(count):
            queue.submit("mail", "x" * 200)
        worker.drain()
    return path


def python(*arguments, **options):
    command = [sys.executable, *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, check=False, **options)


def is_writable(path):
    with closing(sqlite3.Connection(path, timeout=0)) as other:
        try:
            other.execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError:
            return False
        return True


def pragma(store, name):
    return store._pool.lend(lambda connection: connection.execute(f"PRAGMA {name}").fetchone()[0])
