"""The outbox of SQLAlchemy and Flask, on SQLite, PostgreSQL and MariaDB.

`../django/test_outbox.py` covers the rules that both frameworks share in more depth.
"""

import logging
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from contextvars import Context
from datetime import datetime, timedelta
from unittest.mock import Mock, patch

import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata, produce_migrations, render_python_code
from alembic.migration import MigrationContext
from alembic.operations import Operations
from django.db import connections
from flask import Flask, current_app
from flask_sqlalchemy import SQLAlchemy
from flask_sqlalchemy.session import Session as FlaskSession
from sqlalchemy.dialects import mysql
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from buquet import BuquetError, ConfigurationError, StoreUnavailable
from buquet.client.prune import Pruner
from buquet.client.transactions import patience
from buquet.contrib.flask import Buquet
from buquet.contrib.sqlalchemy import Outbox, submit_on_commit
from buquet.contrib.sqlalchemy.table import SqlAlchemyTable
from buquet.outbox import backlog, commit, threads
from buquet.outbox import worker as outbox_worker
from buquet.outbox.receipts import MAX_RECEIPTS_PER_BATCH
from tests.support.helpers import wait_until
from tests.support.mariadb import running_mariadb
from tests.support.postgres import postgres_server

DEBOUNCE = {"unique": "key", "on_conflict": "debounce"}
HOUR = timedelta(hours=1)
LONG_AGO = datetime.fromisoformat("2020-01-01")
ON_SQLITE = pytest.mark.parametrize("database", ["sqlite"], indirect=True)
ON_POSTGRES = pytest.mark.parametrize("database", ["postgres"], indirect=True)
SHARED_SCHEMA = 'MetaData(schema="public")'
SEPARATE_APPS = "only the tenants of one app"
LIKE_SHARED_OUTBOX = "(LIKE public.buquet_outbox INCLUDING ALL)"
POOL_OF_ONE = {"poolclass": sa.pool.QueuePool, "pool_size": 1, "max_overflow": 0}


@pytest.fixture(scope="module", params=["sqlite", "postgres", "mariadb"])
def database(request, tmp_path_factory):
    if request.param == "postgres":
        with postgres_server() as server:
            yield server.url().replace("postgresql", "postgresql+psycopg")
    elif request.param == "mariadb":
        with running_mariadb():
            yield f"mysql+pymysql:///site?unix_socket={connections.settings['mariadb']['HOST']}"
    else:
        yield f"sqlite:///{tmp_path_factory.mktemp('site')}/site.db?check_same_thread=false"


class Site:
    """A Flask app with an outbox. Unless you say otherwise, its pool has one connection."""

    def __init__(self, stack, config):
        self.app = Flask(__name__)
        self.app.config.update({"SQLALCHEMY_ENGINE_OPTIONS": POOL_OF_ONE, **config})
        self.db = db = SQLAlchemy()
        self.session = db.session
        self.Member = type("Member", (db.Model,), {"id": sa.Column(sa.Integer, primary_key=True)})
        self.outbox = Outbox(db.metadata)
        self.buquet = Buquet()
        self.ran = []
        self.job = self.buquet.task("job")(lambda value: self.ran.append(value))  # noqa: PLW0108
        self.buquet.init_app(self.app, outbox=self.outbox)
        db.init_app(self.app)
        stack.enter_context(self.app.app_context())
        self.queue = stack.enter_context(self.buquet.queue)
        self.engine = db.engine
        stack.callback(self.engine.dispose)
        db.create_all()
        stack.callback(db.metadata.drop_all, self.engine)
        stack.callback(db.session.remove)

    def call(self, value, **options):
        return self.buquet.submit_on_commit(self.job.using(**options).prepare(value))

    def commit(self, value, **options):
        task_id = self.call(value, **options)
        self.session.commit()
        return task_id

    @contextmanager
    def store_down(self):
        fail = Mock(side_effect=StoreUnavailable("down"))
        with patch.multiple(self.queue.store, get=fail, commit=fail):
            yield

    def leave_rows(self, *values, **options):
        with self.store_down():
            task_ids = [self.call(value, **options) for value in values]
            self.session.commit()
        return task_ids

    def rows(self):
        with self.engine.connect() as connection:
            return connection.execute(self.outbox.table.select().order_by("id")).all()

    def execute(self, statement):
        with self.engine.begin() as connection:
            connection.execute(statement)

    def stored(self):
        return sorted(task.input["value"] for task in self.queue.list(limit=None))

    def forward(self):
        return self.outbox.forward(self.engine, self.queue)

    def worker(self):
        return self.buquet.worker(self.app, check=False)


@pytest.fixture
def new_site(database, url, monkeypatch):
    monkeypatch.setattr(patience, "MAX_WAIT_SECONDS", 60)  # a busy machine is no outage
    monkeypatch.setattr(threads, "QUERY_TIMEOUT_SECONDS", 60)
    monkeypatch.setattr(backlog, "FIRST_READ_SECONDS", 60)
    defaults = {"SQLALCHEMY_DATABASE_URI": database, "BUQUET_URL": url}
    with ExitStack() as stack:
        yield lambda **config: Site(stack, defaults | config)


@pytest.fixture
def site(new_site):
    return new_site()


def command(app, line):
    with patch.dict(os.environ), app.app_context():
        return app.test_cli_runner().invoke(args=["buquet", *line.split()]).output


def logged(caplog, level):
    return [each.getMessage() for each in caplog.records if each.levelname == level]


# --- transactions


def test_only_committed_calls_become_tasks(site):
    first = site.call(1)
    with site.session.begin_nested() as savepoint:
        site.call(2)
        savepoint.rollback()
    with site.session.begin_nested():
        last = site.call(3, depends_on=first)
    assert site.stored() == []
    site.session.commit()
    site.call(4)
    site.session.rollback()

    assert (site.rows(), site.stored()) == ([], [1, 3])
    assert list(site.queue.get(last).depends_on) == [first]


@pytest.mark.parametrize("name", ["before_flush", "after_flush", "before_commit", "after_insert"])
def test_a_listeners_call_is_saved_in_the_transaction(site, name):
    target = site.Member if name == "after_insert" else site.session()
    sa.event.listen(target, name, lambda *_: site.call(1))

    site.session.add(site.Member())
    with site.store_down():
        site.session.commit()

    assert (site.forward(), site.stored()) == (1, [1])


@ON_SQLITE
def test_a_call_in_an_after_commit_listener_is_submitted_directly(site):
    sa.event.listen(site.session(), "after_commit", lambda _: site.call(2))

    site.commit(1)

    assert (site.rows(), site.stored()) == ([], [1, 2])


@ON_POSTGRES
@pytest.mark.parametrize(("end", "values"), [("commit", [1]), ("rollback", [])])
def test_a_submit_waits_for_a_writing_cte(site, end, values):
    added = sa.insert(site.Member).values(id=1).returning(site.Member.id).cte()
    site.session.execute(sa.select(added))
    site.job.submit(1)
    getattr(site.session, end)()

    assert site.stored() == values


@ON_POSTGRES
def test_a_submit_is_immediate_beside_a_locking_cte_and_after_a_failed_statement(site):
    site.session.execute(sa.select(sa.select(site.Member.id).with_for_update().cte()))
    site.job.submit(1)
    assert site.stored() == [1]

    site.session.execute(sa.insert(site.Member).values(id=1))
    try:
        site.session.execute(sa.text("SELECT 1 / 0"))
    except sa.exc.DataError:
        site.job.submit(2)
    with pytest.raises(BuquetError, match="can only be rolled back"):
        site.job.submit(3)

    assert site.stored() == [1, 2]


@ON_SQLITE
def test_a_worker_does_not_start_a_task_whose_cancel_is_in_the_outbox(site):
    cancelled, _ = site.job.submit(1), site.job.submit(2)
    site.session.add(site.Member(id=1))
    site.queue.cancel(cancelled.id)
    with site.store_down():
        site.session.commit()

    with patch.object(backlog.Backlog, "_relay_database", return_value=0):  # a slow relay
        site.buquet.worker(site.app, check=False, threads=1).run(burst=True)
    site.forward()

    assert (site.ran, site.queue.get(cancelled.id).status) == ([2], "cancelled")


def statements_of(engine):
    seen = []
    sa.event.listen(engine, "before_cursor_execute", lambda *given: seen.append(given[2]))
    return seen


def test_a_submit_beside_reads_takes_no_sql_and_a_call_takes_only_its_row(site):
    site.session.query(site.Member).count()
    seen = statements_of(site.engine)

    site.job.submit(1)
    site.call(2)

    assert [sql.split()[0] for sql in seen] == ["INSERT"]


def check_calls_wait_in_memory(site, session, before_commit=lambda: None):
    submit_on_commit(site.job.prepare(1), session=session, queue=site.queue, outbox=site.outbox)
    seen = statements_of(session.get_bind())
    submit_on_commit(site.job.prepare(2), session=session, queue=site.queue, outbox=site.outbox)
    assert (seen, site.stored()) == ([], [])
    assert session.query(site.Member).count() == 0
    before_commit()
    session.commit()
    assert (site.rows(), site.stored()) == ([], [1, 2])


@pytest.mark.parametrize("database", ["postgres", "mariadb"], indirect=True)
@pytest.mark.parametrize("is_in_listener", [False, True])
def test_a_call_in_a_read_only_transaction_waits_in_memory(site, is_in_listener):
    read_only = sa.text("SET TRANSACTION READ ONLY")
    if is_in_listener:
        sa.event.listen(site.engine, "begin", lambda each: each.execute(read_only), once=True)
    else:
        site.session.execute(read_only)

    check_calls_wait_in_memory(site, site.session)

    site.leave_rows(3)
    assert len(site.rows()) == 1


@ON_POSTGRES
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
@pytest.mark.parametrize(
    "options",
    [
        {"execution_options": {"postgresql_readonly": True}},
        {"connect_args": {"options": "-c default_transaction_read_only=on"}},
    ],
)
def test_a_call_on_a_read_only_connection_waits_in_memory(site, driver, options):
    url = site.engine.url.set(drivername=f"postgresql+{driver}")

    with Session(sa.create_engine(url, poolclass=sa.pool.NullPool, **options)) as session:
        check_calls_wait_in_memory(site, session)


@ON_SQLITE
def test_a_call_that_cannot_get_the_write_lock_fails_only_beside_changes(new_site):
    site = new_site(SQLALCHEMY_ENGINE_OPTIONS={"connect_args": {"timeout": 0}})

    with site.engine.connect() as writer:
        writer.execute(sa.insert(site.Member))
        check_calls_wait_in_memory(site, site.session, writer.rollback)

        writer.execute(sa.insert(site.Member))
        site.session.add(site.Member())
        with pytest.raises(sa.exc.OperationalError, match="locked"):
            site.call(3)


@ON_SQLITE
def test_a_call_flushes_nothing(site):
    site.session.add(member := site.Member())

    site.call(1)

    assert member in site.session.new


@ON_SQLITE
def test_a_call_without_a_commit_is_warned_of(site, caplog):
    task_id = site.call(1)
    site.session.rollback()

    [warning] = logged(caplog, "WARNING")
    assert task_id in warning


@ON_SQLITE
def test_a_row_that_an_outer_transaction_commits_is_not_called_dropped(site, caplog):
    with site.engine.begin() as connection, Session(connection) as session:
        site.buquet.submit_on_commit(site.job.prepare(1), session=session)

    assert (site.forward(), logged(caplog, "WARNING")) == (1, [])


@ON_SQLITE
def test_an_outage_names_only_the_calls_without_a_row(site):
    saved = site.call(1)
    lost = submit_on_commit(site.job.prepare(2), session=site.session, queue=site.queue)

    with site.store_down(), pytest.raises(StoreUnavailable, match=lost) as raised:
        site.session.commit()

    assert saved not in str(raised.value)


@pytest.mark.parametrize("immediate", [False, True, "eager"])
def test_a_test_can_roll_back_an_outer_transaction(new_site, immediate):
    site = new_site(BUQUET_URL="memory:", BUQUET_IMMEDIATE=immediate)

    with site.engine.connect() as connection, connection.begin() as outer:
        site.db.engines[None] = connection
        site.session.add(site.Member())
        site.commit(1)
        assert site.ran == ([1] if immediate else [])
        site.worker().drain()
        assert (site.ran, site.session.query(site.Member).count()) == ([1], 1)
        site.session.remove()
        outer.rollback()

    site.db.engines[None] = site.engine
    assert (site.rows(), site.session.query(site.Member).count()) == ([], 0)


def test_a_session_may_be_bound_to_a_connection_without_a_transaction(site):
    with site.engine.connect() as connection, Session(connection) as session:
        site.buquet.submit_on_commit(site.job.prepare(1), session=session)
        session.commit()
        assert not connection.in_transaction()

    assert (site.rows(), site.stored()) == ([], [1])


@ON_SQLITE
def test_a_drain_commits_nothing_in_an_in_memory_database(new_site):
    site = new_site(SQLALCHEMY_DATABASE_URI="sqlite://", SQLALCHEMY_ENGINE_OPTIONS={})
    site.leave_rows(1)

    site.call(2)
    site.worker().drain()
    site.session.rollback()
    site.worker().drain()

    assert site.ran == [1]


@ON_SQLITE
def test_no_thread_polls_an_in_memory_database(new_site):
    site = new_site(SQLALCHEMY_DATABASE_URI="sqlite://", SQLALCHEMY_ENGINE_OPTIONS={})
    site.leave_rows(1)
    users = set()
    sa.event.listen(site.engine, "begin", lambda _: users.add(threading.current_thread()))

    site.worker().run(burst=True)

    assert (site.ran, users) == ([1], {threading.current_thread()})


@pytest.mark.parametrize("database", ["sqlite", "postgres"], indirect=True)
def test_the_queue_may_be_in_the_apps_database(new_site, database):
    site = new_site(BUQUET_URL=database.partition("?")[0])

    site.leave_rows(1)
    site.commit(2)

    assert (site.forward(), site.stored()) == (1, [1, 2])


@pytest.mark.parametrize("database", ["postgres", "mariadb"], indirect=True)
def test_neither_commit_nor_relay_waits_for_an_open_transaction(site, database):
    timeout = "lock_timeout = 1" if "postgres" in database else "innodb_lock_wait_timeout = 0"
    site.execute(sa.text(f"SET {timeout}"))  # so any wait is an error

    with Session(sa.create_engine(database, poolclass=sa.pool.NullPool)) as other:
        site.buquet.submit_on_commit(site.job.using(**DEBOUNCE).prepare(0), session=other)
        site.commit(1, **DEBOUNCE)
        site.leave_rows(2, **DEBOUNCE)

        assert (site.forward(), site.stored()) == (1, [2])


@pytest.mark.parametrize("database", ["postgres"], indirect=True)
@pytest.mark.parametrize("is_execution_option", [False, True])
def test_a_relay_does_not_inherit_a_strict_isolation_level(new_site, is_execution_option):
    options = {"isolation_level": "SERIALIZABLE"}
    if is_execution_option:
        options = {"execution_options": options}
    site = new_site(SQLALCHEMY_ENGINE_OPTIONS=POOL_OF_ONE | options)
    levels = []

    @sa.event.listens_for(site.engine, "after_cursor_execute")
    def note_level(connection, _cursor, statement, *_):
        if statement.startswith(("INSERT", "DELETE")):
            levels.append(connection.get_isolation_level())

    site.commit(1)
    site.commit(2)

    assert levels == ["SERIALIZABLE", "READ COMMITTED"] * 2


# --- outages


def test_a_commit_waits_once_for_a_store_that_hangs(site, monkeypatch, caplog):
    monkeypatch.setattr(patience, "MAX_WAIT_SECONDS", 0.05)
    recovered = threading.Event()

    def hang(change, store=site.queue.store.commit):
        recovered.wait(60)
        return store(change)

    with (
        patch.object(site.queue.store, "commit", hang),
        patch.object(patience, "wait", wraps=patience.wait) as wait,
    ):
        site.call(1)
        site.commit(2)
        waited_for = {each.args[0][0] for each in wait.call_args_list}
        assert (len(waited_for), len(site.rows())) == (1, 2)
        recovered.set()
        wait_until(site.stored)  # the abandoned write takes effect after all
    site.forward()

    assert (site.stored(), len(logged(caplog, "WARNING"))) == ([1, 2], 1)


@ON_SQLITE
def test_a_commit_succeeds_if_the_database_fails_after_it(site):
    site.call(1)

    with patch.object(site.engine, "connect", side_effect=sa.exc.TimeoutError):
        site.session.commit()

    assert (site.forward(), site.stored()) == (1, [1])


@ON_SQLITE
def test_a_database_that_hangs_does_not_hold_up_a_sweep(site, monkeypatch):
    monkeypatch.setattr(threads, "QUERY_TIMEOUT_SECONDS", 0.05)
    site.commit(1)

    with site.engine.connect():  # the only connection
        output = command(site.app, "sweep")
    threads._timed_out_query_by_database.pop(site.engine.url.database).result()

    assert "expired: 0" in output


def test_forward_raises_in_an_outage_and_keeps_the_rows(site):
    site.leave_rows(1, 2)

    with site.store_down(), pytest.raises(StoreUnavailable):
        site.forward()

    assert [(row.error, row.retry_at) for row in site.rows()] == [("", None)] * 2


@pytest.mark.parametrize("line", ["sweep", "prune --older-than=1d"])
def test_commands_forward_rows(site, line):
    site.commit(1)
    site.leave_rows(2)
    site.execute(site.outbox.table.update().values(created_at=LONG_AGO))
    command(site.app, "prune --older-than=1d --dry-run")
    assert "1 row waiting for over a minute" in command(site.app, "doctor")

    command(site.app, line)

    assert (site.rows(), site.stored()) == ([], [1, 2])


def test_a_burst_forwards_rows_and_runs_their_tasks(site):
    site.leave_rows(1)

    site.worker().run(burst=True)

    assert site.ran == [1]


@contextmanager
def pruning_worker(site, prune):
    """Run a worker whose pruning is replaced by a function."""
    worker = site.buquet.worker(site.app, check=False, prune_after=timedelta(days=1))
    with patch.object(Pruner, "prune_in_turn", lambda *_: prune()), ThreadPoolExecutor() as pool:
        running = pool.submit(worker.run)
        try:
            yield
        finally:
            worker.stop()
    running.result()


@ON_SQLITE
def test_a_starting_worker_prunes_only_after_it_has_forwarded_the_rows(site, monkeypatch):
    monkeypatch.setattr(outbox_worker, "WAIT_BEFORE_PRUNING_SECONDS", 30)
    site.leave_rows(*range(20))
    rows_at_pruning = []

    with pruning_worker(site, lambda: rows_at_pruning.append(site.rows())):
        wait_until(lambda: rows_at_pruning)

    assert rows_at_pruning == [[]]


@ON_SQLITE
@pytest.mark.parametrize("trouble", ["hangs", "fails"])
def test_a_pruning_worker_runs_tasks_but_prunes_nothing_while_its_outbox_is_down(site, trouble):
    is_over, pruned = threading.Event(), []

    def read_ids(*_, **__):
        if trouble == "hangs":
            is_over.wait(60)
        raise sa.exc.OperationalError("SELECT", None, TimeoutError())

    site.commit(1)
    site.leave_rows(2)

    with (
        patch.object(SqlAlchemyTable, "ids", read_ids),
        pruning_worker(site, lambda: pruned.append(True)),
    ):
        try:
            wait_until(lambda: site.ran, seconds=10)
        finally:
            is_over.set()

    assert (site.ran, pruned) == ([1], [])


def test_a_running_worker_forwards_rows(site, monkeypatch):
    monkeypatch.setattr(backlog, "POLL_SECONDS", 0.02)
    monkeypatch.setattr(patience, "MAX_WAIT_SECONDS", 0)
    worker = site.worker()

    with ThreadPoolExecutor() as pool:
        running = pool.submit(worker.run)
        try:
            for value in (1, 2):
                site.commit(value)
                wait_until(lambda: not site.rows())
        finally:
            worker.stop()

    running.result()
    assert site.stored() == [1, 2]


@ON_SQLITE
def test_a_worker_in_memory_leaves_the_rows_of_other_processes(site):
    site.leave_rows(1)
    site.app.config["BUQUET_URL"] = "memory:"

    site.worker().drain()

    assert len(site.rows()) == 1


def test_a_deadline_counts_from_the_call(new_site, clock):
    site = new_site(BUQUET_CLOCK=clock)
    deadline = clock.now() + timedelta(seconds=3)
    [late] = site.leave_rows(1, ttl=3)
    site.leave_rows(2, ttl=60)
    clock.advance(seconds=6)

    command(site.app, "sweep")

    assert late in command(site.app, "list --status expired --json")
    site.worker().drain()
    assert (site.ran, site.queue.get(late).expires_at) == ([2], deadline)


def test_rows_keep_the_order_of_keys_and_dependencies(site, caplog):
    [last] = site.leave_rows(0)
    for value in (1, 2, 3):
        last = site.commit(value, depends_on=last)
    site.leave_rows(10, 11, 12, **DEBOUNCE)
    site.leave_rows(20, 21, unique="first", on_conflict="return")
    site.commit(22, unique="first", on_conflict="return")

    site.forward()

    assert (site.rows(), site.stored()) == ([], [0, 1, 2, 3, 12, 20])
    assert logged(caplog, "ERROR") == []


def test_rows_with_an_order_key_keep_their_order_through_an_outage(site):
    site.commit(0, order_key="key")
    site.leave_rows(*range(1, 40), order_key="key")
    site.commit(40, order_key="key")
    site.leave_rows(41, 42, order_key="key")

    site.worker().drain()

    assert (site.rows(), site.ran) == ([], list(range(43)))


def test_a_refused_row_holds_back_the_later_rows_of_its_order_key(site):
    site.leave_rows(1, order_key="key")
    [row] = site.rows()
    first = site.outbox.table.update().where(site.outbox.table.c.id == row.id)
    site.execute(first.values(error="It needs a newer version.", retry_at=row.created_at + HOUR))
    site.commit(2, order_key="key")
    site.commit(3, order_key="key")
    site.commit(4, order_key="other")
    site.worker().drain()
    assert site.ran == [4]

    site.execute(first.values(retry_at=LONG_AGO))
    site.worker().drain()

    assert (site.rows(), site.ran) == ([], [4, 1, 2, 3])


@ON_SQLITE
def test_a_row_that_is_older_than_its_functions_order_per_is_forwarded(site):
    site.leave_rows(1)
    del site.buquet.handlers["job"]
    site.buquet.task("job", order_per="value")(lambda value: None)

    assert (site.forward(), site.stored()) == (1, [1])


@pytest.mark.parametrize(
    "options",
    [{}, {"order_key": "key"}, {"order_key": "key", "idempotency_key": "a", "unique_for": 0}],
)
def test_the_row_of_a_dead_relay_is_taken_over_without_a_duplicate(
    site, clock, monkeypatch, options
):
    monkeypatch.setattr(backlog, "_clock", clock)
    site.leave_rows(1, **options)
    [row] = site.rows()
    site.worker().drain()
    site.queue.submit_many([("other", None)] * 40, order_key="key")
    site.queue.cancel_by_type("other")
    site.execute(site.outbox.table.insert().values({**row._asdict(), "retry_at": LONG_AGO}))

    site.worker().drain()

    assert (site.rows(), site.ran) == ([], [1])


@pytest.mark.long
def test_ten_times_the_rows_take_ten_times_the_reads(site, monkeypatch):
    monkeypatch.setattr(backlog, "ROWS_PER_PAGE", 20)
    counts = []

    def select(*arguments, select=SqlAlchemyTable.select, **options):
        found = select(*arguments, **options)
        counts[-1] += 1 + len(found)
        return found

    for size in (40, 400):
        site.leave_rows(*range(size))
        counts.append(0)
        with patch.object(SqlAlchemyTable, "select", select):
            assert site.forward() == size

    assert counts[1] <= 10 * counts[0]


@pytest.mark.parametrize("database", ["mariadb"], indirect=True)
def test_a_unique_key_keeps_working_if_mysql_counts_only_changed_rows(new_site, database):
    import pymysql

    path = sa.engine.make_url(database).query["unix_socket"]
    options = {"creator": lambda: pymysql.connect(unix_socket=path, database="site")}
    site = new_site(SQLALCHEMY_ENGINE_OPTIONS=POOL_OF_ONE | options)

    for value in range(MAX_RECEIPTS_PER_BATCH + 1):
        site.commit(value, **DEBOUNCE)

    assert (site.rows(), site.stored()) == ([], [MAX_RECEIPTS_PER_BATCH])


# --- listeners and routing


@ON_SQLITE
@pytest.mark.parametrize("way", ["burst", "drain", "poll", "sweep"])
def test_rows_are_forwarded_if_an_engine_listener_reads_current_app(site, way):
    site.leave_rows(1)
    sa.event.listen(site.engine, "before_cursor_execute", lambda *_: current_app.config)
    worker = site.worker()

    if way == "sweep":
        assert "No refused or overdue rows" in command(site.app, "doctor")
        command(site.app, "sweep")
    elif way == "poll":
        worker.start()
        try:
            wait_until(lambda: not site.rows())
        finally:
            worker.stop(wait=True)
    else:
        Context().run(worker.drain if way == "drain" else lambda: worker.run(burst=True))

    assert site.stored() == [1]


@ON_SQLITE
def test_polls_do_not_call_teardown_functions_beside_tasks(site):
    site.leave_rows(1, delay=60)
    callers = []
    site.app.teardown_appcontext(lambda _: callers.append(threading.current_thread().name))
    worker = site.worker()

    worker.start()
    try:
        wait_until(lambda: not site.rows())
    finally:
        worker.stop(wait=True)

    assert callers  # the worker has looked for its databases
    assert "buquet-outbox" not in callers


@ON_SQLITE
def test_an_engine_listener_that_fails_is_reported(site, caplog):
    site.leave_rows(1)

    def fail(*_):
        raise LookupError("no request")

    sa.event.listen(site.engine, "before_cursor_execute", fail)
    site.worker().run(burst=True)
    report = command(site.app, "doctor")
    sa.event.remove(site.engine, "before_cursor_execute", fail)

    [error] = logged(caplog, "ERROR")
    assert "no request" in error
    assert "no request" in report


@ON_SQLITE
@pytest.mark.parametrize("bind_key", [None, "shop"])
@pytest.mark.parametrize("is_routing", [False, True])
def test_the_row_is_written_where_the_session_flushes(site, database, url, bind_key, is_routing):
    class RoutingSession(FlaskSession):
        """As in SQLAlchemy's manual."""

        def get_bind(self, mapper=None, clause=None):
            if self._flushing or isinstance(clause, sa.sql.Update | sa.sql.Delete):
                return db.engines["shop"]
            return db.engines[None]

    app = Flask(__name__)
    shop = {"url": database, "poolclass": sa.pool.NullPool}
    app.config.update(
        BUQUET_URL=url,
        SQLALCHEMY_DATABASE_URI="sqlite://" if is_routing or bind_key else database,
        SQLALCHEMY_BINDS={"shop": shop},
    )
    db = SQLAlchemy(app, session_options={"class_": RoutingSession} if is_routing else {})
    buquet = Buquet()
    buquet.init_app(app, outbox=Outbox(db.metadatas[bind_key]))
    with app.app_context(), buquet.queue as queue:
        with patch.object(queue.store, "commit", side_effect=StoreUnavailable("down")):
            buquet.submit_on_commit(site.job.prepare(1))
            db.session.commit()
        assert len(site.rows()) == 1
        command(app, "sweep")
        db.engine.dispose()

    assert site.stored() == [1]


# --- a schema for each tenant


@pytest.fixture
def tenant_site(site):
    """A site whose tenant `acme` has a copy of each table."""
    site.execute(sa.text("CREATE SCHEMA acme"))
    site.db.metadata.create_all(site.engine.execution_options(**translating_to("acme")))
    yield site
    site.session.remove()
    site.execute(sa.text(f"DROP SCHEMA acme {'CASCADE' * (site.engine.name == 'postgresql')}"))


def translating_to(schema):
    return {"schema_translate_map": {None: schema}}


def commit_as_tenant(site, way, schema="acme", *, outbox=None, **options):
    engine = site.engine.execution_options(**translating_to(schema) if way == "engine" else {})
    set_path = f"SET LOCAL search_path = {schema}, public"
    if way == "listener":
        sa.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql(set_path))
    with Session(engine) as session:
        if way == "connection":
            session.connection(execution_options=translating_to(schema))
        elif way == "search_path":
            session.execute(sa.text(set_path))
        call = site.job.using(**options).prepare(1)
        submit_on_commit(call, session=session, queue=site.queue, outbox=outbox or site.outbox)
        session.commit()


@ON_POSTGRES
@pytest.mark.parametrize("way", ["connection", "search_path"])
@pytest.mark.parametrize("state", ["usual", "key in use", "store down", "no shared table"])
def test_a_row_in_a_tenants_outbox_is_logged_as_an_error(tenant_site, caplog, way, state):
    site = tenant_site
    options = DEBOUNCE if state == "key in use" else {}
    site.commit(0, **options)
    if state == "no shared table":
        site.outbox.table.drop(site.engine)
    logging.getLogger("buquet.contrib.sqlalchemy").disabled = True  # as Alembic leaves it

    with site.store_down() if state == "store down" else nullcontext():
        commit_as_tenant(site, way, **options)

    [error] = logged(caplog, "ERROR")
    assert SHARED_SCHEMA in error
    assert site.stored() == [0]


@pytest.mark.parametrize(
    ("database", "way"),
    [("postgres", "engine"), ("postgres", "listener"), ("mariadb", "engine")],
    indirect=["database"],
)
def test_a_tenants_own_engine_works_until_an_outage_leaves_a_row(tenant_site, caplog, way):
    commit_as_tenant(tenant_site, way)
    assert (tenant_site.stored(), logged(caplog, "ERROR")) == ([1], [])

    with tenant_site.store_down():
        commit_as_tenant(tenant_site, way)

    [error] = logged(caplog, "ERROR")
    assert SHARED_SCHEMA in error
    assert SEPARATE_APPS in error


@ON_POSTGRES
def test_a_tenant_without_the_table_is_told_to_share_one(site):
    with pytest.raises(ConfigurationError) as raised:
        commit_as_tenant(site, "connection")

    assert SHARED_SCHEMA in str(raised.value)


@ON_POSTGRES
@pytest.mark.parametrize("way", ["connection", "search_path", "engine", "listener"])
@pytest.mark.parametrize("how", ["named schema", "leads to public"])
def test_tenants_can_share_one_outbox(tenant_site, caplog, way, how):
    site = tenant_site
    schema = "acme" if how == "named schema" else "public"
    outbox = Outbox(sa.MetaData(schema="public")) if how == "named schema" else site.outbox

    commit_as_tenant(site, way, schema, outbox=outbox)
    with site.store_down():
        commit_as_tenant(site, way, schema, outbox=outbox)

    assert (outbox.forward(site.engine, site.queue), site.stored()) == (1, [1, 1])
    assert logged(caplog, "ERROR") == []


@ON_POSTGRES
@pytest.mark.parametrize("reader", ["sweep", "forward", "worker"])
def test_rows_that_a_crash_left_in_a_tenants_outbox_are_reported(
    tenant_site, caplog, monkeypatch, reader
):
    site = tenant_site
    monkeypatch.setattr(backlog, "UNREAD_CHECK_SECONDS", 0)
    with patch.object(commit.OutboxCall, "store"):
        commit_as_tenant(site, "engine")
    assert "acme" not in command(site.app, "doctor")
    site.execute(sa.text("UPDATE acme.buquet_outbox SET created_at = '2020-01-01'"))

    if reader == "worker":
        worker = site.worker()
        worker.start()
        try:
            wait_until(lambda: logged(caplog, "ERROR"))
        finally:
            worker.stop(wait=True)
    elif reader == "sweep":
        command(site.app, "sweep")
    else:
        site.forward()

    [error] = logged(caplog, "ERROR")
    assert "acme.buquet_outbox" in error
    assert SHARED_SCHEMA in error
    assert SEPARATE_APPS in error
    assert error in command(site.app, "doctor")


@pytest.fixture
def role(tenant_site, database):
    """The URL of the role `shop`, which can read the overdue row in `public`."""
    site = tenant_site
    site.leave_rows(0)
    site.execute(site.outbox.table.update().values(created_at=LONG_AGO))
    site.execute(sa.text("CREATE ROLE shop SUPERUSER LOGIN PASSWORD 'secret'"))
    yield database.replace("//postgres@", "//shop:secret@")
    site.execute(sa.text("DROP OWNED BY shop CASCADE"))
    site.execute(sa.text("DROP ROLE shop"))


@ON_POSTGRES
@pytest.mark.parametrize(
    ("query", "statement"),
    [
        ("?options=-csearch_path%3Dacme", "SELECT 1"),
        ("", "ALTER ROLE shop SET search_path = acme"),
        ("", "ALTER ROLE shop IN DATABASE postgres SET search_path = acme"),
        ("", f"CREATE SCHEMA shop CREATE TABLE buquet_outbox {LIKE_SHARED_OUTBOX}"),
    ],
    ids=["url", "role", "role in database", "schema named after the role"],
)
def test_apps_with_their_own_schemas_are_not_taken_for_tenants(
    tenant_site, role, caplog, query, statement
):
    tenant_site.execute(sa.text(statement))
    config = {"SQLALCHEMY_DATABASE_URI": role + query, "BUQUET_URL": "memory:"}
    with ExitStack() as stack:
        site = Site(stack, config)
        site.leave_rows(1)

        forwarded = site.forward()
        command(site.app, "sweep")
        report = command(site.app, "doctor")

    assert (forwarded, logged(caplog, "ERROR")) == (1, [])
    assert "No refused or overdue rows" in report
    assert len(tenant_site.rows()) == 1


@ON_POSTGRES
@pytest.mark.parametrize("way", ["connection", "search_path", "engine", "listener"])
def test_a_tenants_row_is_an_error_even_if_the_url_sets_the_search_path(
    tenant_site, database, caplog, way
):
    site = tenant_site
    url = f"{database}?options=-csearch_path%3Dpublic"
    site.engine = sa.create_engine(url, poolclass=sa.pool.NullPool)

    with site.store_down():
        commit_as_tenant(site, way)

    [error] = logged(caplog, "ERROR")
    assert SHARED_SCHEMA in error


@ON_POSTGRES
def test_a_migration_of_a_tenants_outbox_holds_up_no_sweep(tenant_site, database):
    site = tenant_site
    with sa.create_engine(database, poolclass=sa.pool.NullPool).connect() as migration:
        migration.begin()
        migration.exec_driver_sql("ALTER TABLE acme.buquet_outbox ADD COLUMN extra int")
        command(site.app, "sweep")
        waiting = migration.exec_driver_sql("SELECT * FROM pg_locks WHERE NOT granted").all()

    assert waiting == []


@ON_POSTGRES
def test_an_unreadable_tenants_outbox_does_not_undo_the_callers_transaction(tenant_site):
    site = tenant_site
    site.execute(sa.text("ALTER TABLE acme.buquet_outbox DROP COLUMN error"))

    with site.engine.begin() as connection:
        connection.execute(site.Member.__table__.insert().values(id=1))
        site.outbox.forward(connection, site.queue)

    assert site.session.get(site.Member, 1)


@ON_SQLITE
def test_an_ordered_row_that_another_process_forwards_first_is_no_error(site, caplog):
    with patch.object(commit.OutboxCall, "store", autospec=True) as store:
        site.commit(0, order_key="key")
    site.forward()

    store.call_args.args[0].store()

    assert (site.stored(), logged(caplog, "ERROR")) == ([0], [])


@ON_SQLITE
@pytest.mark.parametrize("later_calls", [0, MAX_RECEIPTS_PER_BATCH])
def test_a_row_that_another_process_forwards_first_is_no_error(site, caplog, later_calls):
    with patch.object(commit.OutboxCall, "store", autospec=True) as store:
        site.commit(0, **DEBOUNCE)
    site.forward()
    for _ in range(later_calls):
        site.commit(0, **DEBOUNCE)

    store.call_args.args[0].store()

    assert (site.stored(), logged(caplog, "ERROR")) == ([0], [])


# --- refusals and set-up


def test_a_damaged_or_refused_row_is_kept_logged_once_and_reported(site, caplog):
    gone = site.call(0)
    site.session.rollback()
    site.leave_rows(1)
    site.execute(site.outbox.table.update().values(call="{"))
    site.commit(2, depends_on=gone)
    site.leave_rows(3)

    for _ in range(2):
        site.forward()
        site.execute(site.outbox.table.update().values(retry_at=LONG_AGO))

    errors = logged(caplog, "ERROR")
    assert (site.stored(), len(site.rows()), len(errors)) == ([3], 2, 2)
    report = command(site.app, "doctor")
    for error in errors:
        assert error in report
        site.execute(sa.text(error.rpartition(": ")[2]))
    assert site.rows() == []


@pytest.mark.parametrize("column", ["created_at", "retry_at"])
def test_a_row_with_a_damaged_time_is_forwarded(site, clock, monkeypatch, column):
    monkeypatch.setattr(backlog, "_clock", clock)
    damage = {"sqlite": "junk", "postgresql": "infinity", "mysql": "0000-00-00"}[site.engine.name]
    site.leave_rows(1)
    site.execute(sa.text(f"UPDATE buquet_outbox SET {column} = '{damage}'"))
    site.leave_rows(2)

    assert (site.forward(), site.stored()) == (2, [1, 2])


def test_a_refused_row_is_retried_after_as_long_as_its_age(site):
    site.leave_rows(1)
    [new] = site.rows()
    age = timedelta(minutes=20)
    site.execute(site.outbox.table.update().values(call="{", created_at=new.created_at - age))

    site.forward()

    [refused] = site.rows()
    assert age <= refused.retry_at - new.created_at < 2 * age


def test_a_missing_table_is_explained(site, caplog):
    site.commit(1)
    site.outbox.table.drop(site.engine)

    with pytest.raises(ConfigurationError, match="flask db upgrade") as raised:
        site.call(2)
    site.session.rollback()
    with pytest.raises(ConfigurationError, match="flask db upgrade"):
        site.forward()
    site.worker().drain()

    assert site.ran == [1]
    assert str(raised.value) in caplog.text
    assert str(raised.value) in command(site.app, "doctor")


def test_a_generated_migration_creates_a_table_for_any_input_that_reuses_no_id(site):
    site.outbox.table.drop(site.engine)
    with site.engine.begin() as connection:
        context = MigrationContext.configure(connection)
        code = render_python_code(produce_migrations(context, site.db.metadata).upgrade_ops)
        exec(f"if True:\n{code}", {"op": Operations(context), "sa": sa, "mysql": mysql})
        assert compare_metadata(context, site.db.metadata) == []
    large = "\0💐" * 30_000

    site.commit("")
    [task_id] = site.leave_rows(large)

    assert [row.id for row in site.rows()] == [2]
    site.forward()
    assert site.queue.get(task_id).input == {"value": large}


@ON_SQLITE
@pytest.mark.parametrize("way", ["bind key", "scoped session", "none"])
def test_a_sweep_finds_the_outboxs_database(site, database, url, way):
    site.commit(1)
    site.leave_rows(2)
    app = Flask(__name__)
    app.config["BUQUET_URL"] = url
    metadata = sa.MetaData()
    if way == "bind key":
        app.config["SQLALCHEMY_BINDS"] = {"shop": {"url": database, "poolclass": sa.pool.NullPool}}
        metadata = SQLAlchemy(app).metadatas["shop"]
    session = scoped_session(sessionmaker(site.engine if way == "scoped session" else None))
    Buquet().init_app(app, outbox=Outbox(metadata), sessions=[session])

    command(app, "sweep")

    assert site.stored() == ([1] if way == "none" else [1, 2])
    assert ("sessions=[Session]" in command(app, "doctor")) == (way == "none")


@ON_SQLITE
def test_an_included_extension_uses_the_apps_outbox(site):
    included = Buquet()
    site.buquet.include(included)

    with site.store_down():
        included.submit_on_commit(site.job.prepare(1))
        site.session.commit()

    assert site.forward() == 1


def test_an_app_factory_may_create_the_outbox_repeatedly():
    metadata = sa.MetaData()

    first, second = Outbox(metadata), Outbox(metadata)

    assert (first.table, len(first.table.indexes)) == (second.table, 1)


@ON_SQLITE
def test_wrong_arguments_are_refused(site):
    with pytest.raises(TypeError, match="MetaData"):
        Outbox(site.db)
    with pytest.raises(TypeError, match="must be an Outbox"):
        Buquet().init_app(Flask(__name__), outbox=True)
    with pytest.raises(TypeError, match="must be an Outbox"):
        submit_on_commit(("job", 1), session=site.session, queue=site.queue, outbox=Outbox)
    for arguments in [(site.session, site.queue), (site.engine, site.buquet)]:
        with pytest.raises(TypeError, match="an Engine and a Queue"):
            site.outbox.forward(*arguments)
