"""A store in the session's own PostgreSQL database, with each driver and kind of session."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Barrier
from unittest.mock import patch

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from buquet import Registry, connect
from buquet.client.transactions import patience
from buquet.client.transactions.same_database import WrittenCall
from buquet.contrib.sqlalchemy import Outbox, on_commit, submit_on_commit
from tests.support.postgres import pgbouncer, postgres_server

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def server():
    with postgres_server() as server:
        yield server


@pytest.fixture(params=["psycopg", "psycopg2"])
def driver(request):
    return request.param


@pytest.fixture(params=[False, True], ids=["no outbox", "outbox"])
def outbox(request):
    return Outbox(sa.MetaData()) if request.param else None


@pytest.fixture
def written(monkeypatch):
    """The calls that a commit has written to the store."""
    monkeypatch.setattr(patience, "MAX_WAIT_SECONDS", 60)  # a busy machine is no outage
    with patch.object(WrittenCall, "store", autospec=True, side_effect=WrittenCall.store) as store:
        yield store


@contextmanager
def running(url, driver, outbox, **options):
    """Yield an engine and a queue that has found its table, as it does after its first commit."""
    engine = sa.create_engine(url.replace("postgresql:", f"postgresql+{driver}:"), **options)
    if outbox:
        outbox.table.create(engine)
    with connect(f"{url}?table=buquet_queue.buquet") as queue:
        commit_task(Session(engine), queue, outbox)
        yield engine, queue
    engine.dispose()


def commit_task(session, queue, outbox, statement="SELECT"):
    with session, session.begin():
        session.execute(sa.text(statement))
        task_id = submit_on_commit(
            ("job", "it's 100% :x"), session=session, queue=queue, outbox=outbox
        )
    assert queue.get(task_id).input == "it's 100% :x"


def test_the_commit_writes_the_task(server, driver, outbox, written):
    with running(server.create_database(), driver, outbox) as (engine, queue):
        commit_task(Session(engine), queue, outbox)

    assert written.call_count == 1


@pytest.mark.heavy
def test_the_commit_writes_the_task_through_pgbouncer(server, driver, outbox, written):
    # That is what any app needs behind an older PgBouncer.
    options = {"prepare_threshold": None} if driver == "psycopg" else {}
    with pgbouncer(server) as port:
        url = server.create_database().replace(f":{server.port}/", f":{port}/")
        with running(url, driver, outbox, connect_args=options) as (engine, queue):
            for _ in range(20):
                commit_task(Session(engine), queue, outbox)

    assert written.call_count == 20


def test_other_sessions_store_the_task_after_the_commit(server, driver, outbox, written):
    with running(server.create_database(), driver, outbox) as (engine, queue):
        commit_task(Session(engine.execution_options(isolation_level="AUTOCOMMIT")), queue, outbox)
        with engine.connect() as connection, connection.begin():
            commit_task(
                Session(connection, join_transaction_mode="create_savepoint"), queue, outbox
            )
        with Session(engine) as session, session.begin():
            task_id = submit_on_commit(("job", 1), session=session, queue=queue, outbox=outbox)
            session.connection()
            session.connection(bind_arguments={"bind": engine.execution_options(name="second")})
        assert queue.get(task_id)
        commit_task(Session(engine), queue, outbox, "SET TRANSACTION READ ONLY")

    assert not written.called


def test_concurrent_serializable_transactions_all_commit(server, driver, written):
    outbox = Outbox(sa.MetaData())
    registry = Registry()
    job = registry.task("job")(lambda value: None)
    threads, rounds = 4, 5
    all_are_open = Barrier(threads, timeout=60)

    def run(number):
        for each in range(rounds):
            with Session(engine) as session, session.begin():
                with on_commit(session=session, queue=queue, outbox=outbox):
                    job.submit(1)
                    queue.cancel(job.submit(2).id)
                    job.using(unique=f"{number}-{each}").submit(3)
                    queue.cancel(stored[number * rounds + each].id)
                all_are_open.wait()

    url = server.create_database()
    with running(url, driver, outbox, isolation_level="SERIALIZABLE") as (engine, queue):
        registry.bind(queue)
        stored = job.submit_many([{"value": 0}] * threads * rounds)
        with ThreadPoolExecutor(threads) as pool:
            list(pool.map(run, range(threads)))

        assert len(list(queue.list("cancelled", limit=100))) == 2 * threads * rounds
    assert written.call_count == 2 * threads * rounds
