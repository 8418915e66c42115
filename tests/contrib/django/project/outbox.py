"""Installs the outbox in the site of this process, which otherwise runs without it."""

from contextlib import contextmanager

from django.core.management import call_command
from django.test import modify_settings

from buquet.contrib.django.outbox import table


@contextmanager
def outbox_installed(databases=("default", "other")):
    # An earlier test may have cached the table of another server with the same name.
    table._databases_with_table.clear()
    with modify_settings(INSTALLED_APPS={"append": "buquet.contrib.django.outbox"}):
        for database in databases:
            if not table.exists(database):
                call_command("migrate", "buquet_outbox", database=database, verbosity=0)
        try:
            yield
        finally:
            for database in databases:
                table.rows(database).delete()
