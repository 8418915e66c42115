"""A hook that runs in its caller's thread leaves that thread's connections as it found them."""

import os
import subprocess
import sys
from contextlib import closing, nullcontext

import pytest
from django.conf import settings
from django.db import connections, transaction
from django.test import override_settings
from django.test.utils import CaptureQueriesContext

from buquet.contrib.django import get_queue
from buquet.contrib.django.connections import ensuring_usable_connections
from buquet.contrib.django.worker import make_worker
from buquet.events.hooks import as_worker_thread
from tests.support.postgres import running_postgres


@pytest.fixture(scope="module")
def postgres():
    with running_postgres() as server:
        yield server


@pytest.fixture(params=["sqlite", "postgres"])
def database(request, tmp_path, monkeypatch):
    """The open connection `shop`, with an empty table. As by default, it is obsolete at once."""
    options = connections.settings["default"] | {"NAME": tmp_path / "site.db"}
    if request.param == "postgres":
        request.getfixturevalue("postgres")
        options = connections.settings["postgres"]
    monkeypatch.setitem(connections.settings, "shop", options | {"CONN_MAX_AGE": 0})
    execute("DROP TABLE IF EXISTS refund")
    execute("CREATE TABLE refund (id integer PRIMARY KEY)")
    yield connections["shop"]
    connections["shop"].close()
    del connections["shop"]


@pytest.fixture
def queue():
    """A new queue of the site, for which no worker has been made."""
    with override_settings(TASKS=settings.TASKS):
        yield get_queue()


def execute(sql):
    with connections["shop"].cursor() as cursor:
        cursor.execute(sql)
        return [row[0] for row in cursor.fetchall()] if cursor.description else None


def save_refund(number):
    with transaction.mark_for_rollback_on_error("shop"):  # as `Model.save` does
        execute(f"INSERT INTO refund VALUES ({number})")


def refunds():
    return execute("SELECT id FROM refund ORDER BY id")


def cancel_a_task(queue):
    queue.cancel(queue.submit("job").id)


@pytest.mark.parametrize("end", ["cancel", "mark_expired"])
def test_a_hooks_database_error_does_not_roll_back_its_caller(queue, database, end, caplog):
    for register in (queue.on_cancelled, queue.on_expired):
        register(lambda task: save_refund(1))
        register(lambda task: save_refund(2))

    with transaction.atomic("shop"):
        save_refund(1)
        with CaptureQueriesContext(database) as counted:
            options = {"at_once": True} if end == "cancel" else {}
            getattr(queue, end)(queue.submit("job").id, **options)

    assert refunds() == [1, 2]
    assert "IntegrityError" in caplog.text
    assert len(counted) == 2  # a site's `assertNumQueries` sees no savepoint


@pytest.mark.parametrize("commits", [False, True])
def test_a_hook_shares_a_transaction_without_autocommit(queue, database, commits):
    @queue.on_cancelled
    def refund(_):
        save_refund(2)
        if commits:
            database.commit()

    database.set_autocommit(False)
    save_refund(1)

    cancel_a_task(queue)
    save_refund(3)
    database.commit()

    assert refunds() == [1, 2, 3]


def test_a_hook_may_begin_the_transaction_of_a_site_without_autocommit(queue, database):
    queue.on_cancelled(lambda task: save_refund(1))
    database.close()
    database.settings_dict["AUTOCOMMIT"] = False

    cancel_a_task(queue)
    save_refund(2)
    database.commit()

    assert refunds() == [1, 2]


def test_a_sweepers_hook_leaves_no_transaction_open_without_autocommit(queue, database):
    make_worker()  # as the commands that sweep do
    queue.on_expired(lambda task: refunds())
    database.close()
    database.settings_dict["AUTOCOMMIT"] = False

    queue.mark_expired(queue.submit("job").id)

    assert database.connection is None


@pytest.mark.parametrize("database", ["postgres"], indirect=True)
@pytest.mark.parametrize("max_age", [0, None])
def test_a_sweepers_hooks_outlast_failures_without_autocommit(queue, database, postgres, max_age):
    make_worker()
    database.close()
    database.settings_dict.update(AUTOCOMMIT=False, CONN_MAX_AGE=max_age)
    refunds()  # as a site may do on import

    @queue.on_expired
    def refund(task):
        save_refund(task.input)
        database.commit()

    for number in (1, 1, 2):
        queue.mark_expired(queue.submit("job", number).id)
    postgres.control("restart")
    queue.mark_expired(queue.submit("job", 3).id)

    assert refunds() == [1, 2, 3]


@pytest.mark.parametrize("caller", ["script", "hook of a sweeper"])
def test_a_loop_over_a_cursor_can_cancel(queue, database, caller):
    make_worker()
    execute("INSERT INTO refund VALUES (1), (2), (3)")
    seen = []
    queue.on_cancelled(lambda task: seen.append(refunds()))

    @queue.on_expired
    def cancel_for_each_row(_):
        with database.chunked_cursor() as cursor:  # as `QuerySet.iterator` does
            cursor.execute("SELECT id FROM refund")
            while cursor.fetchone():
                cancel_a_task(queue)

    if caller == "script":
        cancel_for_each_row(None)
    else:
        with as_worker_thread():
            queue.mark_expired(queue.submit("job").id)

    assert seen == [[1, 2, 3]] * 3


@pytest.mark.parametrize("database", ["postgres"], indirect=True)
@pytest.mark.parametrize("block", [nullcontext, transaction.atomic])
def test_a_loop_over_streamed_rows_can_cancel(queue, database, block):
    cancelled = []
    queue.on_cancelled(cancelled.append)

    with block("shop"), database.cursor() as cursor:
        rows = cursor.stream("SELECT generate_series(1, 3)")
        with closing(rows):  # or the rollback after a failure would hang
            for _ in rows:
                cancel_a_task(queue)

    assert len(cancelled) == 3


@pytest.mark.parametrize("database", ["postgres"], indirect=True)
def test_a_task_that_begins_with_a_failing_copy_leaves_its_tests_transaction_usable(database):
    @ensuring_usable_connections()
    def import_refunds():
        with database.cursor() as cursor, cursor.copy("COPY refund FROM STDIN") as copy:
            copy.write_row([1])

    with transaction.atomic("shop"):
        save_refund(1)
        with pytest.raises(database.Database.IntegrityError):
            import_refunds()

        assert refunds() == [1]


def test_a_save_that_fails_before_its_query_does_not_roll_back_the_hooks_caller(queue, database):
    @queue.on_cancelled
    def save_a_bad_value(_):
        with transaction.mark_for_rollback_on_error("shop"):
            raise ValueError("Field 'id' expected a number.")

    with transaction.atomic("shop"):
        save_refund(1)
        cancel_a_task(queue)

    assert refunds() == [1]


def test_a_connection_that_only_the_hook_needed_is_closed(queue, database):
    queue.on_cancelled(lambda task: save_refund(1))
    database.close()

    cancel_a_task(queue)

    assert database.connection is None
    assert refunds() == [1]


@pytest.mark.parametrize("database", ["postgres"], indirect=True)
@pytest.mark.parametrize("is_pooled", [False, True])
def test_a_hook_replaces_its_callers_connection_after_a_restart(
    queue, database, postgres, is_pooled, monkeypatch
):
    if is_pooled:  # Django then skips its health check
        monkeypatch.setattr(type(database), "close_if_health_check_failed", lambda _: None)
    queue.on_cancelled(lambda task: save_refund(1))
    postgres.control("restart")

    cancel_a_task(queue)

    assert refunds() == [1]


TENANTS = """
import sys, django
from django.conf import settings

settings.configure(
    DATABASES={"default": {
        "ENGINE": "django_tenants.postgresql_backend",
        "NAME": "postgres", "USER": "postgres", "HOST": "127.0.0.1", "PORT": sys.argv[1],
    }},
    INSTALLED_APPS=["django.contrib.contenttypes", "buquet.contrib.django"],
    TENANT_LIMIT_SET_CALLS=True,
)
django.setup()
from django.db import connection, transaction
from buquet.contrib.django import get_queue

def look():
    with connection.cursor() as cursor:
        cursor.execute("SHOW search_path")
        print(cursor.fetchone()[0].split(",")[0])

queue = get_queue()
queue.on_cancelled(lambda task: connection.set_schema("hook"))
queue.on_expired(lambda task: connection.cursor().execute("SELECT 1 / 0"))

with transaction.atomic():
    connection.set_schema("first")
    queue.cancel(queue.submit("job").id)
    look()
    connection.set_schema("second")  # only the hook's query sends it, and that is rolled back
    queue.mark_expired(queue.submit("job").id)
    look()
"""


@pytest.mark.long
def test_a_caller_keeps_its_schema_in_a_process_without_a_worker(postgres):
    command = [sys.executable, "-c", TENANTS, str(postgres.port)]
    environment = os.environ | {"BUQUET_URL": "memory:"}

    printed = subprocess.check_output(command, env=environment, text=True, timeout=60)

    assert printed.split() == ["first", "second"]
