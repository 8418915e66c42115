"""A worker's connections suit its threads, and a web server's connections don't change."""

import os
import subprocess
import sys
from textwrap import dedent

import pytest

from tests.support.postgres import running_postgres

pytestmark = pytest.mark.long

SETTINGS = """
SECRET_KEY = "x"
INSTALLED_APPS = ["django.contrib.contenttypes", "shop", "buquet.contrib.django"]
DATABASES = {{"default": {database!r}}}
"""

TASKS = """
import os, threading, time
from celery import shared_task
from django.db import connection, transaction
from buquet.contrib.django import tasks

def execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.description and cursor.fetchone()[0]

def read_and_write():
    with transaction.atomic():
        count = execute("SELECT count(*) FROM sales")
        time.sleep(0.01)
        execute(f"INSERT INTO sales VALUES ({count})")

plain = tasks.task("plain", max_retries=0)(read_and_write)
isolated = tasks.task("isolated", max_retries=0, isolate=True)(read_and_write)

@shared_task
def of_celery():
    read_and_write()

barrier = threading.Barrier(int(os.environ.get("TOGETHER", 1)))

@tasks.task(max_retries=0)
def meet():
    execute("SELECT 1")
    barrier.wait(30)

@shared_task
def meet_for_celery():
    meet()

@tasks.task
def sqlite_options():
    timeout = execute("PRAGMA busy_timeout")
    return [connection.transaction_mode, timeout]
"""

CELERY = """
from buquet.contrib.celery import Celery
app = Celery("shop")
app.autodiscover_tasks()
"""

PRELUDE = """
import django, subprocess, sys
django.setup()
from django.core.management import call_command
from django.db import connection
from buquet.contrib.django import get_queue
from buquet.contrib.django.worker import make_worker
from shop.tasks import *

call_command("migrate", verbosity=0)
queue = get_queue()

def command(line):
    return [sys.executable, "-m", *line.split()]

def all_complete(count):
    ended = [queue.wait(each.id, timeout=90) for each in queue.list()]
    errors = [each.last_error for each in ended if each.status != "completed"]
    assert (len(ended), errors) == (count, []), (len(ended), errors)

def all_complete_under(line, count):
    with subprocess.Popen(command(line)) as process:
        try:
            all_complete(count)
        finally:
            process.terminate()
"""


@pytest.fixture(scope="module")
def postgres():
    with running_postgres() as server:
        yield server


@pytest.fixture
def run_on_site(tmp_path):
    def run(database, code, **variables):
        package = tmp_path / "shop"
        package.mkdir()
        has_celery = "celery" in code
        (package / "__init__.py").write_text("from .celery import app" if has_celery else "")
        (package / "celery.py").write_text(CELERY)
        (package / "settings.py").write_text(SETTINGS.format(database=database))
        (package / "tasks.py").write_text(TASKS)
        (tmp_path / "main.py").write_text(
            PRELUDE + "if __name__ == '__main__':\n" + dedent(code).replace("\n", "\n    ")
        )
        variables["BUQUET_URL"] = f"sqlite:///{tmp_path}/queue.db"
        variables["DJANGO_SETTINGS_MODULE"] = "shop.settings"
        command = [sys.executable, "main.py"]
        subprocess.run(command, cwd=tmp_path, env=os.environ | variables, check=True, timeout=150)

    return run


def sqlite(**options):
    return {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db", "OPTIONS": options}


def pooled(server, pool):
    address = {"NAME": "postgres", "USER": "postgres", "HOST": "127.0.0.1", "PORT": server.port}
    return {"ENGINE": "django.db.backends.postgresql", **address, "OPTIONS": {"pool": pool}}


@pytest.mark.parametrize(
    ("submit", "worker"),
    [
        ("plain.submit", "django buquet worker"),
        ("plain.submit", "django buquet worker --processes 2"),
        ("isolated.submit", "django buquet worker --threads 3"),
        ("of_celery.delay", "celery -A shop worker --concurrency 4"),
        ("of_celery.delay", "celery -A shop worker --concurrency 4 --pool threads"),
    ],
)
def test_tasks_that_read_and_then_write_succeed_on_default_sqlite(run_on_site, submit, worker):
    run_on_site(
        sqlite(),
        f"""
        execute("CREATE TABLE sales (number int)")
        for _ in range(100):
            {submit}()
        all_complete_under({worker!r}, 100)
        assert execute("SELECT count(DISTINCT number) FROM sales") == 100
        """,
    )


@pytest.mark.parametrize(
    ("options", "in_worker", "in_web"),
    [
        ({}, ["IMMEDIATE", 30_000], [None, 5000]),
        ({"transaction_mode": "DEFERRED", "timeout": 2}, ["DEFERRED", 2000], ["DEFERRED", 2000]),
    ],
)
def test_only_a_workers_threads_get_other_sqlite_options(run_on_site, options, in_worker, in_web):
    run_on_site(
        sqlite(**options),
        f"""
        drained = sqlite_options.submit()
        connection.close()
        make_worker().drain()
        assert queue.get(drained.id).output == {in_web}

        worker = make_worker()
        worker.start()
        assert queue.wait(sqlite_options.submit().id, timeout=60).output == {in_worker}
        connection.close()
        assert sqlite_options() == {in_web}
        worker.stop(wait=True)
        """,
    )


def test_a_worker_in_a_web_process_has_its_own_pool_that_fits_its_threads(run_on_site, postgres):
    run_on_site(
        pooled(postgres, True),
        """
        worker = make_worker(threads=8)
        worker.start()
        meet.submit_many([{}] * 8)
        all_complete(8)
        worker.stop(wait=True)

        assert connection.pool.max_size == 4
        count = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'"
        for _ in range(300):
            if execute(count) <= 4:
                break
            time.sleep(0.1)
        assert execute(count) <= 4
        """,
        TOGETHER="8",
    )


def test_celerys_threads_each_get_a_connection_of_the_default_pool(run_on_site, postgres):
    run_on_site(
        pooled(postgres, True),
        """
        for _ in range(8):
            meet_for_celery.delay()
        all_complete_under("celery -A shop worker --concurrency 8 --pool threads", 8)
        """,
        TOGETHER="8",
    )


@pytest.mark.parametrize(
    ("size", "submit", "worker", "threads"),
    [
        (3, "meet.submit", "django buquet worker --threads 8", 2),
        (9, "meet.submit", "django buquet worker --threads 8", 8),
        (3, "meet_for_celery.delay", "celery -A shop worker --concurrency 8 --pool threads", 2),
        (2, "meet_for_celery.delay", "celery -A shop worker --concurrency 3", 3),
    ],
)
def test_a_worker_runs_no_more_threads_than_a_chosen_pool_serves(
    run_on_site, postgres, size, submit, worker, threads
):
    run_on_site(
        pooled(postgres, {"min_size": 1, "max_size": size}),
        f"""
        with subprocess.Popen(command({worker!r})) as process:
            try:
                {submit}()
                all_complete(1)
                [record] = queue.workers()
            finally:
                process.terminate()
        assert record.threads == {threads}, record
        """,
    )
