"""Plain tasks in the transactions of the PostgreSQL database that also has the store."""

from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from unittest.mock import Mock, patch

import psycopg
import pytest
from django.db import DatabaseError, connections, transaction
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError

from buquet import TaskNotFound, connect
from buquet.client.submit import promised
from buquet.client.transactions import same_database
from buquet.client.transactions.calls import WaitingCalls
from buquet.client.transactions.same_database import WrittenCall
from buquet.core import keys
from buquet.ledger.ledger import Ledger
from buquet.outbox.commit import OutboxCall
from buquet.store.postgres.sharing import SharedTable
from buquet.testing.faults import Crash
from tests.contrib.django.project.outbox import as_in_test_case
from tests.contrib.transactions.apps import APPS, DjangoApp, Rollback
from tests.contrib.transactions.places import running_app
from tests.contrib.transactions.running import failure_of
from tests.support.helpers import wait_until
from tests.support.marks import heavy

pytestmark = pytest.mark.long


@pytest.fixture(scope="module", params=APPS)
def running(request, tmp_path_factory):
    with running_app(request.param, "postgres", "postgres", tmp_path_factory.mktemp("app")) as both:
        yield both


def only(framework):
    return pytest.mark.parametrize("running", [framework], indirect=True)


@pytest.fixture
def url(running):
    return next(running[1])["url"]


@pytest.fixture
def app(running, url):
    """An app that has found the store's table, as it does after its first commit."""
    app = running[0]
    app.start({"url": url})
    app.delete_rows()
    assert uses_outbox(app)
    return app


@pytest.fixture
def admin(url):
    """Another connection to the database. Its `table` is the store's."""
    database, _, table = url.partition("?table=")
    with psycopg.connect(database, autocommit=True) as connection:
        connection.table = f"buquet_queue.{table}"
        yield connection


@contextmanager
def atomic(app):
    with app.request(), app.transaction(lambda: None):
        yield


@contextmanager
def killed_after_commit():
    with (
        patch.object(WrittenCall, "store", side_effect=Crash),
        patch.object(OutboxCall, "store", side_effect=Crash),
        pytest.raises(Crash),
    ):
        yield


def ids_from_yesterday():
    choose = promised.with_batch_id
    return patch.object(promised, "with_batch_id", lambda it, now: choose(it, now - timedelta(1)))


def sql(app, statement):
    if isinstance(app, DjangoApp):
        connections[app.database].cursor().execute(statement)
    else:
        app.session.execute(text(statement))


def uses_outbox(app, value=0, *, first="SELECT", **options):
    """Commit a task, check that it is stored with the data, and return whether it had a row."""
    orders = count_orders(app)
    spying = patch.object(OutboxCall, "store", autospec=True, side_effect=OutboxCall.store)
    with spying as store, atomic(app):
        sql(app, first)
        task = app.job.using(**options).submit(value)
    assert app.queue.get(task.id).input == {"value": value}
    assert (count_orders(app), app.count_rows()) == (orders + 1, 0)
    return store.called


def count_orders(app):
    return app._sql("SELECT count(*) FROM orders").fetchone()[0]


def stored(url, task_id):
    """Return a task if the store itself has it."""
    with connect(url) as queue, suppress(TaskNotFound):
        return queue.get(task_id)
    return None


def test_the_commit_itself_stores_plain_tasks(app, url):
    with killed_after_commit(), atomic(app):
        tasks = [app.job.submit("it's 100% \\ é"), *app.job.submit_many([{"value": 1}] * 2)]
        assert stored(url, tasks[0].id) is None
        assert app.queue.get(tasks[0].id).status == "pending"

    assert [stored(url, task.id).input["value"] for task in tasks] == ["it's 100% \\ é", 1, 1]
    assert app.count_rows() == 0


def test_a_long_transaction_with_many_calls_keeps_their_order(app):
    with atomic(app):
        with ids_from_yesterday():
            tasks = [app.job.submit(0)]
        tasks += [app.job.submit(number) for number in range(1, 150)]

    entries = sorted(
        (each.entry for each in app.queue.ledger.entries()), key=lambda it: it.position
    )
    assert [entry.batch_id for entry in entries[1:]] == [task.id for task in tasks]


def test_a_rollback_to_a_savepoint_undoes_a_submit_and_a_cancel(app, url):
    with killed_after_commit(), atomic(app):
        kept = app.job.submit(1)
        with suppress(Rollback), app.savepoint():
            dropped = app.job.submit(2)
            app.queue.cancel(kept.id)
            raise Rollback

    assert (stored(url, kept.id).status, stored(url, dropped.id)) == ("pending", None)


def test_a_cancelled_task_never_starts_even_after_a_kill(app, url):
    with killed_after_commit(), atomic(app):
        task = app.job.using(forget_input="ended").submit("secret")
        assert app.queue.cancel(task.id).status == "cancelled"

    assert (stored(url, task.id).status, stored(url, task.id).input) == ("cancelled", None)
    assert [each.id for each in app.queue.list("cancelled")] == [task.id]


def test_a_long_transaction_writes_a_new_entry_even_if_it_is_then_killed(app):
    begun_at = app.queue.now()
    with ids_from_yesterday(), killed_after_commit(), atomic(app):
        task = app.job.submit(1)

    [entry] = [each.entry for each in app.queue.ledger.entries() if each.entry.batch_id == task.id]
    assert entry.due >= int(begun_at.timestamp())


def test_a_commit_that_has_stalled_moves_its_entry_to_the_present(app, monkeypatch):
    monkeypatch.setattr(promised, "MAX_ENTRY_AGE", timedelta(hours=1))  # on a busy machine too
    with atomic(app):
        task = app.job.submit(1)
        is_past = iter([True])
        monkeypatch.setattr(Ledger, "_is_past_commit_time_limit", lambda *_: next(is_past, False))

    assert app.queue.ledger.batch(task.id).generation == 1


def test_a_delay_counts_from_the_call(app):
    with atomic(app):
        task = app.job.using(delay=timedelta(hours=1)).submit(1)
        latest = app.queue.store.clock.now() + timedelta(hours=1)

    assert latest - timedelta(minutes=1) < app.queue.get(task.id).available_at <= latest


def test_a_commit_that_is_a_rollback_stores_nothing(app, url, caplog):
    with atomic(app):
        task = app.job.submit(1)
        with suppress(DatabaseError, DBAPIError):
            sql(app, "SELECT 1 / 0")

    assert (stored(url, task.id), app.count_rows()) == (None, 0)
    assert f"These tasks were not submitted: {task.id}" in caplog.text


def test_a_commit_that_fails_stores_nothing(app, url):
    with ExitStack() as block:
        block.enter_context(atomic(app))
        task = app.job.submit(1)
        sql(app, "CREATE TEMPORARY TABLE seats (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
        sql(app, "INSERT INTO seats VALUES (1), (1)")
        with pytest.raises((DatabaseError, DBAPIError), match="unique constraint"):
            block.close()

    assert stored(url, task.id) is None
    assert not uses_outbox(app)


def test_an_interrupted_write_rolls_the_transaction_back(app):
    orders = count_orders(app)
    with patch.object(SharedTable, "insert", side_effect=Crash), pytest.raises(Crash), atomic(app):
        app.job.submit(1)

    assert not uses_outbox(app)
    assert count_orders(app) == orders + 1


def test_workers_and_observers_learn_of_tasks_once_they_are_committed(app, admin):
    seen = []
    app.queue.ledger.observers.append(lambda it: seen.append(app.queue.ledger.batch(it.new.id).id))
    admin.execute(f'LISTEN "buquet:{admin.table}"')
    wait_until(app.queue.store._can_notify)

    with atomic(app):
        ids = [app.job.submit(1).id, app.job.submit(2).id]

    [notification] = admin.notifies(timeout=10, stop_after=1)
    assert [keys.parse_entry(key).batch_id for key in notification.payload.split()] == seen == ids


def test_a_commit_needs_no_connection_of_the_store(app, url):
    with patch.object(app.queue.store.client, "lend", side_effect=OSError), atomic(app):
        task = app.job.submit(1)

    assert (stored(url, task.id).status, app.count_rows()) == ("pending", 0)


def test_other_calls_use_the_outbox(app):
    with atomic(app):
        first = app.job.submit(1)
        second = app.job.using(depends_on=first).submit(2)

    assert app.queue.get(second.id).depends_on == (first.id,)
    assert uses_outbox(app, depends_on=first)
    assert all(uses_outbox(app, **{key: "a"}) for key in ("unique", "idempotency_key", "order_key"))
    assert uses_outbox(app, "x" * 100_000)
    assert not uses_outbox(app)


def test_a_table_of_the_same_name_in_another_database_is_not_taken_for_the_store(app, admin, url):
    name = admin.table.replace(".", "_")
    admin.execute(f"CREATE DATABASE {name}")

    app.start({"url": url.replace("/postgres?", f"/{name}?")})

    assert all(uses_outbox(app) for _ in range(3))


def test_a_store_with_serializable_transactions_gets_the_outbox(app, url):
    app.start({"url": f"{url}&options=-c%20default_transaction_isolation%3Dserializable"})

    assert all(uses_outbox(app) for _ in range(3))


@pytest.mark.parametrize("was_writable", [False, True])
@pytest.mark.parametrize(
    "grants",
    [
        "GRANT INSERT ON {table} TO {role}",
        "GRANT USAGE ON SCHEMA buquet_queue TO {role}",
        (
            "GRANT USAGE ON SCHEMA buquet_queue TO {role}; GRANT ALL ON {table} TO {role};"
            "ALTER TABLE {table} ENABLE ROW LEVEL SECURITY;"
            "CREATE POLICY own ON {table} USING (true)"
        ),
    ],
    ids=["no schema", "no table", "row security"],
)
def test_a_role_that_is_kept_from_the_table_gets_the_outbox(app, admin, grants, was_writable):
    role = admin.table.replace(".", "_")
    admin.execute(f"CREATE ROLE {role}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
    admin.execute(f"GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {role}")
    admin.execute(grants.format(table=admin.table, role=role))
    if was_writable:
        assert not uses_outbox(app)

    assert all(uses_outbox(app, first=f"SET LOCAL ROLE {role}") for _ in range(3))


def test_a_dropped_table_is_created_and_found_again(app, admin):
    assert not uses_outbox(app)

    admin.execute(f"DROP TABLE {admin.table}")

    assert [uses_outbox(app) for _ in range(3)] == [True, True, False]


def test_a_locked_table_does_not_hold_up_the_commit(app, admin):
    with admin.transaction():
        admin.execute(f"LOCK {admin.table}")
        with killed_after_commit(), atomic(app):
            app.job.submit(1)

    assert app.count_rows() == 1


@pytest.mark.parametrize("is_refused", [False, heavy(True)])
def test_random_programs(running, monkeypatch, is_refused):
    """Each process knows the table from its start. A refused write puts its rows after others."""
    app, stores = running
    start = app.start

    def start_and_locate(store):
        start(store)
        app.queue.store.put("locks/test", b"")
        same_database._locate_if_due(app.queue, Mock(peers=WaitingCalls()), [])

    monkeypatch.setattr(app, "start", start_and_locate)
    effect = (lambda *_: False) if is_refused else SharedTable.insert
    with patch.object(SharedTable, "insert", autospec=True, side_effect=effect) as insert:
        for seed in range(500, 510):
            assert failure_of(app, stores, seed) is None

    assert insert.call_count >= 3


@only("django")
def test_a_read_only_transaction_of_django_submits_after_its_commit(app, url):
    with transaction.atomic(app.database):
        sql(app, "SET TRANSACTION READ ONLY")
        task = app.job.submit(1)

    assert stored(url, task.id)


@only("django")
def test_django_calls_listeners_and_its_own_callbacks_in_order(app):
    events = []
    app.queue.ledger.observers.append(lambda commit: events.append(commit.new.id))

    with atomic(app):
        first = app.job.submit(1)
        transaction.on_commit(lambda: events.append("callback"), app.database)
        second = app.job.submit(2)

    assert events == [first.id, "callback", second.id]


@only("django")
def test_a_test_case_and_several_open_databases_do_not_write_to_the_store(app, url):
    with patch.object(SharedTable, "insert") as insert:
        with as_in_test_case(app.database), atomic(app):
            first = app.job.submit(1)
        with transaction.atomic(), atomic(app):
            second = app.job.submit(2)

    assert not insert.called
    assert stored(url, first.id)
    assert stored(url, second.id)


@only("flask")
def test_a_flask_request_without_a_commit_stores_its_call_once(app):
    with app._app.test_request_context():
        app._app.preprocess_request()
        task_id = app.submit_on_commit(app.job.prepare(1))
        app._app.process_response(app._app.response_class())
        app.session.commit()

    assert [task.input for task in app.queue.list() if task.id == task_id] == [{"value": 1}]
