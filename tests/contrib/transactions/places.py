"""Starts an app with its database, and gives each program an empty store."""

from contextlib import ExitStack, closing, contextmanager
from itertools import count

from django.db import connections

from tests.contrib.transactions.apps import APPS
from tests.contrib.transactions.faults import without_waiting
from tests.support.mariadb import running_mariadb
from tests.support.postgres import running_postgres


@contextmanager
def running_app(framework, database, store, folder, s3_server=None):
    """Yield an app, and an iterator of the options of empty stores.

    If both the database and the store are `postgres`, they are the same database.
    """
    with ExitStack() as stack:
        if "postgres" in (database, store):
            server = stack.enter_context(running_postgres())
        if database == "mariadb":
            stack.enter_context(running_mariadb())
        elif database == "sqlite":
            stack.enter_context(_sqlite_database(folder))
        if store == "postgres":
            stores = ({"url": f"{server.url()}?table=queue_{number}"} for number in count())
        elif store == "sqlite":
            stores = ({"url": f"sqlite:///{folder}/queue-{number}.db"} for number in count())
        else:
            stores = ({"url": s3_server.url(), "endpoint_url": s3_server.endpoint} for _ in count())
        app = stack.enter_context(closing(APPS[framework](database)))
        stack.enter_context(without_waiting())
        yield app, stores


@contextmanager
def _sqlite_database(folder):
    connections.settings["sqlite"] = connections.settings["default"] | {
        "NAME": f"{folder}/app.db",
        "OPTIONS": {"init_command": "PRAGMA synchronous = OFF"},
    }
    try:
        yield
    finally:
        connections["sqlite"].close()
        del connections["sqlite"], connections.settings["sqlite"]
