"""Gives the site of this process an outbox, or takes it away."""

from contextlib import contextmanager

from django.core.management import call_command
from django.db import connections, transaction
from django.db.migrations.recorder import MigrationRecorder
from django.test import override_settings

from buquet.contrib.django.outbox import table


@contextmanager
def outbox_migrated(databases=("default", "other")):
    # An earlier test may have cached the table of another server with the same name.
    table._places_with_table.clear()
    for database in databases:
        if table.access_to(database) is table.Access.MISSING:
            call_command("migrate", "buquet", database=database, verbosity=0)
    try:
        yield
    finally:
        for database in databases:
            table.rows(database).delete()


@contextmanager
def outbox_unmigrated(database):
    def forget_migration():
        with connections[database].cursor() as cursor:
            cursor.execute("DROP TABLE IF EXISTS buquet_outbox")
        MigrationRecorder(connections[database]).record_unapplied("buquet", "0001_initial")
        table._places_with_table.clear()

    forget_migration()
    try:
        yield
    finally:
        forget_migration()
        call_command("migrate", "buquet", database=database, verbosity=0)


class Excluding:
    """A router that keeps an app's tables out of some databases."""

    def __init__(self, *databases, app_label="buquet"):
        self.databases = databases
        self.app_label = app_label

    def allow_migrate(self, db, app_label, **_):
        return False if db in self.databases and app_label == self.app_label else None


def outbox_excluded(*databases):
    return override_settings(DATABASE_ROUTERS=[Excluding(*databases or ["default"])])


@contextmanager
def as_in_test_case(database="default"):
    """Run a block in a transaction like that of a `TestCase`."""
    block = transaction.atomic(database)
    block._from_testcase = True
    with block:
        yield
        transaction.set_rollback(True, database)
