"""What operators see of the rows that wait in the outbox, in Django and Flask."""

import io
import os
import re
import threading
from contextlib import ExitStack, closing, contextmanager, nullcontext
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock, patch

import pytest
import sqlalchemy as sa
from django.contrib.auth.models import User
from django.core.management import CommandError, call_command
from django.db import OperationalError, connections, transaction
from django.db.backends.signals import connection_created
from django.test import Client, override_settings
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from prometheus_client import REGISTRY
from werkzeug.test import Client as WsgiClient

from buquet import StoreUnavailable
from buquet.cli.commands import dashboard as dashboard_command
from buquet.contrib.django import get_queue, submit_on_commit
from buquet.contrib.django.outbox import table
from buquet.contrib.django.outbox.table import DjangoTable
from buquet.contrib.django.worker import make_worker
from buquet.contrib.flask import Buquet
from buquet.contrib.sqlalchemy import Outbox
from buquet.contrib.sqlalchemy.table import SqlAlchemyTable
from buquet.dashboard import Dashboard, Viewer
from buquet.outbox import backlog, threads
from buquet.testing import FakeClock
from tests.contrib.django.project.outbox import as_in_test_case, outbox_migrated
from tests.contrib.django.project.settings import BACKEND
from tests.support.helpers import wait_until
from tests.support.postgres import running_postgres

HOUR = timedelta(hours=1)


class Site:
    @contextmanager
    def store_down(self):
        fail = Mock(side_effect=StoreUnavailable("down"))
        with patch.multiple(self.queue.store, get=fail, commit=fail, list=fail):
            yield

    def leave_rows(self, count=1, **options):
        with self.store_down():
            for _ in range(count):
                self.commit(("job", None, options))

    def overview(self):
        dashboard = Dashboard(self.queue, viewer=lambda _: Viewer("ann"))
        return text_of(WsgiClient(dashboard).get("/queue/").text)

    @contextmanager
    def working(self):
        worker = self.worker()
        worker.start()
        try:
            yield
        finally:
            worker.stop(wait=True)

    def gauge(self, name):
        return REGISTRY.get_sample_value(f"buquet_{name}", {"database": self.database})


class DjangoSite(Site):
    table_class = DjangoTable
    error = OperationalError("It is down.")

    def __init__(self, stack, folder, clock, database="sqlite"):
        self.database = database
        if database == "sqlite":
            settings = connections.settings["default"] | {"NAME": f"{folder}/site.db"}
            stack.enter_context(patch.dict(connections.settings, sqlite=settings))
            stack.callback(connections.__delitem__, "sqlite")
            stack.enter_context(closing(connections["sqlite"]))
        stack.enter_context(outbox_migrated(["default", "other", database]))
        stores = {"default": f"{folder}/queue.db", "far": f"{folder}/far.db"}
        backends = {
            alias: {"BACKEND": BACKEND, "OPTIONS": {"path": path, "clock": clock}}
            for alias, path in stores.items()
        }
        stack.enter_context(override_settings(TASKS=backends))
        self.queue = get_queue()

    def commit(self, call):
        with transaction.atomic(self.database):
            submit_on_commit(call, using=self.database)

    def update_rows(self, **values):
        table.rows(self.database).update(**values)

    def worker(self):
        return make_worker(check=False)

    def command(self, *arguments):
        """Return a command's exit code and output."""
        output = io.StringIO()
        try:
            call_command("buquet", *arguments, stdout=output)
        except CommandError as error:
            return error.returncode, output.getvalue()
        return 0, output.getvalue()


class FlaskSite(Site):
    table_class = SqlAlchemyTable
    error = sa.exc.SQLAlchemyError("It is down.")

    def __init__(self, stack, folder, clock):
        self.database = f"{folder}/site.db"
        self.app = Flask(__name__)
        self.app.config.update(
            SQLALCHEMY_DATABASE_URI=f"sqlite:///{self.database}",
            BUQUET_URL=f"sqlite:///{folder}/queue.db",
            BUQUET_CLOCK=clock,
        )
        self.db = SQLAlchemy(self.app)
        self.outbox = Outbox(self.db.metadata)
        self.buquet = Buquet()
        self.buquet.task("other")(lambda: None)
        self.buquet.init_app(self.app, outbox=self.outbox)
        with self.app.app_context():
            self.db.create_all()
            self.engine = self.db.engine
            self.queue = stack.enter_context(self.buquet.queue)
        stack.callback(self.engine.dispose)

    def commit(self, call):
        with self.app.app_context():
            self.db.session.execute(self.outbox.table.delete().where(sa.false()))
            self.buquet.submit_on_commit(call)
            self.db.session.commit()

    def update_rows(self, **values):
        with self.engine.begin() as connection:
            connection.execute(self.outbox.table.update().values(values))

    def worker(self):
        return self.buquet.worker(self.app, check=False)

    def command(self, *arguments):
        with patch.dict(os.environ):
            result = self.app.test_cli_runner().invoke(args=["buquet", *arguments])
        return result.exit_code, result.output


@pytest.fixture
def clock():
    return None


@pytest.fixture(autouse=True)
def _quick_polls(monkeypatch):
    monkeypatch.setattr(backlog, "POLL_SECONDS", 0.02)
    monkeypatch.setattr(threads, "QUERY_TIMEOUT_SECONDS", 60)  # a busy machine is no outage


@pytest.fixture(params=[DjangoSite, FlaskSite])
def site(request, tmp_path, clock):
    with ExitStack() as stack:
        yield request.param(stack, tmp_path, clock)


ON_DJANGO = pytest.mark.parametrize("site", [DjangoSite], indirect=True)


def text_of(html):
    return re.sub("<[^>]*>", "", html).replace("&#x27;", "'")


def hours_ago(number):
    return datetime.now(UTC) - number * HOUR


def database_down(site):
    return patch.object(site.table_class, "select", Mock(side_effect=site.error))


# --- gauges


@pytest.mark.long
def test_a_worker_reports_the_rows_that_it_cannot_forward(site):
    site.leave_rows(2)
    site.update_rows(created_at=hours_ago(1), error="Refused", retry_at=None)

    with site.working():
        wait_until(lambda: (site.gauge("oldest_outbox_row_seconds") or 0) >= 3600)
        assert site.gauge("outbox_rows") == 2
        assert site.gauge("oldest_outbox_row_seconds") < 7200

        with database_down(site) as select:
            wait_until(lambda: select.call_count > 4)
            assert site.gauge("outbox_rows") == 2

        site.update_rows(error="")
        wait_until(lambda: site.gauge("outbox_rows") == 0)
        assert site.gauge("oldest_outbox_row_seconds") == 0


@pytest.mark.long
def test_a_worker_reports_rows_while_the_store_is_down(site):
    with site.working(), site.store_down():
        for _ in range(3):
            site.commit(("job", None))
        wait_until(lambda: site.gauge("outbox_rows") == 3)


# --- the dashboard


@pytest.mark.parametrize("is_store_down", [False, True])
def test_the_overview_shows_waiting_rows(site, is_store_down):
    assert "outbox" not in site.overview().replace(str(site.database), "")
    site.leave_rows(2)
    site.update_rows(created_at=hours_ago(3))

    with site.store_down() if is_store_down else nullcontext():
        page = site.overview()

    assert f"The outbox of database {site.database!r} has 2 rows. Oldest: 3h" in page
    assert ("Service Unavailable" in page) == is_store_down


def test_the_overview_works_without_the_database(site):
    with database_down(site):
        page = site.overview()

    assert f"The outbox of database {site.database!r} could not be read" in page
    assert "There are no workers." in page


@ON_DJANGO
def test_the_admin_shows_rows_only_for_their_queue(site):
    site.leave_rows()
    call_command("migrate", verbosity=0)

    with as_in_test_case():
        browser = Client()
        browser.force_login(User.objects.create_superuser("ann"))
        ours, other = (
            browser.get(f"/admin/buquet/task/{name}/").text for name in ("default", "far")
        )

    assert "has 1 row" in ours
    assert "There are no workers." in other
    assert "The outbox" not in other


def test_the_command_dashboard_shows_rows(site):
    site.leave_rows()
    pages = []

    def show_one_page(queues, **_):
        dashboard = Dashboard(queues, viewer=lambda _: Viewer("ann"))
        pages.append(text_of(WsgiClient(dashboard).get("/queue/").text))
        raise SystemExit

    with patch.object(dashboard_command, "Dashboard", show_one_page):
        site.command("dashboard")

    assert "has 1 row" in pages[0]


# --- commands


@pytest.mark.parametrize(
    ("values", "code"),
    [({"error": ""}, 0), ({"error": "Refused"}, 1), ({"created_at": hours_ago(1)}, 1)],
    ids=["new", "refused", "overdue"],
)
def test_doctor_fails_if_rows_are_stuck(site, values, code):
    site.queue.submit("job")
    site.leave_rows()
    site.update_rows(**values)

    found, report = site.command("doctor")

    assert (found, "fail\toutbox" in report) == (code, bool(code))


def test_doctor_only_warns_of_a_database_that_it_cannot_read(site):
    site.queue.submit("job")

    with database_down(site):
        code, report = site.command("doctor")

    assert (code, "Could not read database" in report) == (0, True)


@pytest.mark.parametrize("clock", [FakeClock(hours_ago(0))])
@pytest.mark.parametrize(
    ("site", "command"),
    [(DjangoSite, "sweep"), (DjangoSite, "buquet_sweep"), (FlaskSite, "sweep")],
    indirect=["site"],
)
def test_a_sweep_counts_the_tasks_that_expired_in_the_outbox(site, clock, command):
    site.queue.submit("job")
    site.leave_rows(ttl=60)
    site.leave_rows(ttl=60, unique="key")
    site.leave_rows(unique="key")  # its submit expires the task that has the key
    clock.advance(minutes=2)

    if command == "sweep":
        _, report = site.command(command)
    else:
        call_command(command, stdout=(output := io.StringIO()))
        report = output.getvalue()

    assert "expired: 2" in report


# --- connections


@pytest.mark.long
def test_an_idle_django_worker_keeps_its_connection_until_the_database_restarts(tmp_path):
    opened, polls = [], []

    def watch(connection, **_):
        if connection.alias == "postgres" and threading.current_thread().name == "buquet-outbox":
            opened.append(connection.connection)
            connection.execute_wrappers[:] = [lambda run, *given: polls.append(1) or run(*given)]

    with ExitStack() as stack:
        server = stack.enter_context(running_postgres())
        connections.settings["postgres"]["CONN_MAX_AGE"] = 0
        site = DjangoSite(stack, tmp_path, None, "postgres")
        connection_created.connect(watch)
        stack.callback(connection_created.disconnect, watch)
        stack.enter_context(patch.object(backlog, "UNREAD_CHECK_SECONDS", 3600))
        with site.working():
            wait_until(lambda: len(polls) > 20)
            assert len(opened) == 1

            connections["postgres"].close()
            server.control("restart", "fast")
            site.leave_rows()
            wait_until(lambda: list(site.queue.list(task_type="job")))
        wait_until(lambda: all(each.closed for each in opened))
