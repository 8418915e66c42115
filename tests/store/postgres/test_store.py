"""The PostgreSQL store, on a real server."""

import multiprocessing
import secrets
import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import psycopg
import pytest

from buquet import (
    StoreAccessDenied,
    StoreMisconfigured,
    StoreNotFound,
    StoreUnavailable,
    StoreUnclear,
    SubmitUnclear,
    Sweeper,
    Worker,
    connect,
)
from buquet.clock import SystemClock
from buquet.store import bucket, check_deleting, open_store
from buquet.store.check import check_races
from buquet.store.heartbeats import as_heartbeat
from buquet.store.postgres.connection import Connection
from buquet.store.postgres.table import CREATE_TABLE
from buquet.testing import FakeClock
from buquet.testing.conformance import ForkConformance, StoreConformance, at_once, new_change
from scripts.bench.postgres import add_finished_tasks, run_one_task
from tests.docs.reading import ROOT, blocks
from tests.support.helpers import at_work, wait_until
from tests.support.postgres import pgbouncer, postgres_server

CONNECTIONS = """SELECT count(*) FROM pg_stat_activity
    WHERE application_name = 'buquet' AND datname = current_database()"""
BLOCKED = f"{CONNECTIONS} AND wait_event_type = 'Lock'"
OTHER_CONNECTIONS = """SELECT count(*) FROM pg_stat_activity
    WHERE pid <> pg_backend_pid() AND datname = current_database()"""


class Conformance(StoreConformance, ForkConformance):
    def test_only_one_writer_wins_a_race_and_it_can_be_pruned(self, store):
        check_races(store)
        check_deleting(store)

        assert store.list("") == []


class TestPostgres(Conformance):
    @pytest.fixture
    def url(self, postgres):
        return f"{postgres.url()}?table=t{secrets.token_hex(4)}"


@pytest.mark.heavy
class TestPgBouncer(Conformance):
    @pytest.fixture
    def url(self, postgres):
        with pgbouncer(postgres) as port:
            yield f"postgres://postgres@127.0.0.1:{port}/postgres?table=t{secrets.token_hex(4)}"


@pytest.fixture
def admin(url):
    """A connection whose transaction stays open, and so keeps its locks."""
    with psycopg.connect(url) as connection:
        yield connection


@pytest.fixture
def role(postgres):
    """A new role without privileges, whose password is hunter2."""
    name = f"role_{secrets.token_hex(4)}"
    postgres.run(postgres.url(), f"CREATE ROLE {name} LOGIN PASSWORD 'hunter2'")
    return name


def logged_in(url, login):
    return url.replace("postgres@", f"{login}@")


# --- the table


def test_only_a_write_creates_the_table(postgres, url, store):
    assert (store.get("a"), store.list(""), store.delete_if("a", "1")) == (None, [], False)
    assert postgres.run(url, "SELECT to_regnamespace('buquet_queue')") == ""

    store.put("a", b"1")

    assert postgres.run(url, "SELECT key FROM buquet_queue.buquet") == "a"


def test_queues_in_different_tables_are_separate(postgres, url):
    postgres.run(url, "CREATE SCHEMA jobs")
    names = ("order", "jobs.order")

    for name in names:
        connect(f"{url}?table={name}").submit("mail", name)

    for name in names:
        assert [task.input for task in connect(f"{url}?table={name}").list()] == [name]


@pytest.mark.parametrize("schema", ["public", '"user"', '"A ""b"".{c} $1; é"'])
def test_a_store_keeps_to_the_schema_in_which_it_found_or_created_its_table(postgres, url, schema):
    def set_search_path(path):
        postgres.run(url, f"ALTER DATABASE {url.rpartition('/')[2]} SET search_path = {path}")
        creator.close()

    creator, finder = open_store(url), open_store(url)
    postgres.run(url, f"CREATE SCHEMA IF NOT EXISTS {schema}; CREATE SCHEMA tenant")
    set_search_path(schema)
    creator.put("a", b"1")
    set_search_path(f"tenant, {schema}")
    assert finder.get("missing") is None

    set_search_path("tenant")
    finder.close()

    assert creator.get("a").body == finder.get("a").body == b"1"
    schema = schema.replace("public", "buquet_queue")
    postgres.run(url, f"DROP TABLE {schema}.buquet")
    finder.put("b", b"2")
    assert postgres.run(url, f"SELECT key FROM {schema}.buquet") == "b"


@pytest.mark.heavy
@pytest.mark.parametrize("path", ["tenant", "''"])
def test_the_search_path_that_another_client_leaves_in_pgbouncer_is_ignored(postgres, url, path):
    postgres.run(url, "CREATE SCHEMA tenant")
    with pgbouncer(postgres) as port:
        pooled = url.replace(f":{postgres.port}/", f":{port}/")
        queue = connect(pooled, give_up_after=10)
        task = queue.submit("mail")
        for _ in range(2):  # once for each server connection
            postgres.run(pooled, f"SET search_path = {path}")

        child = multiprocessing.get_context("fork").Process(target=queue.submit, args=("mail",))
        child.start()
        child.join(60)
        at_once(lambda _: queue.submit("mail"), threads=4)

        assert queue.get(task.id).status == "pending"
    assert len(list(connect(url).list())) == 6


def test_ten_processes_start_together_on_an_empty_database(
    postgres, url, queue, admin, monkeypatch
):
    monkeypatch.setattr(bucket, "READ_TIMEOUT_SECONDS", 600)
    forking = multiprocessing.get_context("fork")
    processes = [forking.Process(target=queue.submit, args=("mail", n)) for n in range(10)]
    admin.execute("CREATE SCHEMA buquet_queue")  # holds them up until all ten create the table

    for process in processes:
        process.start()
    wait_until(lambda: postgres.run(url, BLOCKED) == "10", seconds=60)
    admin.rollback()
    for process in processes:
        process.join(60)

    assert sorted(task.input for task in queue.list()) == list(range(10))


def test_the_manuals_sql_suffices_for_a_role_that_cannot_create_tables(postgres, url, role):
    [script] = [each for each in blocks(ROOT / "docs/postgres.md", "sql") if "GRANT" in each]
    postgres.run(url, script.replace("TO shop", f"TO {role}"))

    with connect(logged_in(url, f"{role}:hunter2")) as queue:
        worker = Worker(queue)
        worker.task("mail")(str.upper)
        task = queue.submit("mail", "hi")
        worker.run(burst=True)

        assert queue.get(task.id).output == "HI"
    assert CREATE_TABLE.format(table="buquet_queue.buquet") in script


@pytest.mark.parametrize("options", [{}, {"idempotency_key": "a"}, {"unique": "a"}], ids=str)
def test_a_role_that_cannot_delete_can_submit(postgres, url, role, options):
    postgres.run(url, CREATE_TABLE.format(table="buquet"))
    postgres.run(url, f"GRANT SELECT, INSERT, UPDATE ON buquet TO {role}")

    with connect(logged_in(url, f"{role}:hunter2")) as queue:
        task = queue.submit("mail", **options)

        assert [each.id for each in queue.list("pending")] == [task.id]


def test_wildcards_in_a_prefix_are_plain_characters(store):
    for key in ("a_1", "ab1", "a%1", "a\\1"):
        store.put(key, b"")

    for prefix in ("a_", "a%", "a\\"):
        assert [each.key for each in store.list(prefix)] == [f"{prefix}1"]


def test_listings_are_in_byte_order_even_if_the_table_sorts_otherwise(postgres, url, store):
    postgres.run(url, CREATE_TABLE.format(table="buquet").replace('"C"', '"en-x-icu"'))
    for key in "aBc":
        store.put(key, b"")

    assert [each.key for each in store.list("")] == ["B", "a", "c"]
    assert [each.key for each in store.list("", after="B")] == ["a", "c"]


def test_a_large_body_comes_back_whole(store):
    body = secrets.token_bytes(20_000_000)

    store.put("large", body)

    assert store.get("large").body == body


def test_races_have_one_winner_in_a_serializable_database(url):
    store = open_store(f"{url}?options=-c%20default_transaction_isolation%3Dserializable")

    StoreConformance().test_no_update_is_lost_under_contention(store)
    StoreConformance().test_of_many_who_create_one_wins(store)


def test_a_listing_reads_only_its_page_despite_finished_tasks_and_a_sudden_backlog(postgres, url):
    entries = """INSERT INTO buquet_queue.buquet SELECT 'ready/' || n, body, etag, now()
        FROM sample, generate_series({}, {}) AS n"""
    add_finished_tasks(postgres, url, run_one_task(postgres, url), 10_000)
    postgres.run(url, "ALTER TABLE buquet_queue.buquet SET (autovacuum_enabled = false)")
    postgres.run(url, entries.format(1, 350))
    postgres.run(url, "VACUUM ANALYZE buquet_queue.buquet")
    postgres.run(url, entries.format(351, 5000))

    def rows_read():
        # A connection reports its counts when it closes, at the latest.
        wait_until(lambda: postgres.run(url, OTHER_CONNECTIONS) == "0")
        query = "SELECT sum(seq_tup_read + coalesce(idx_tup_fetch, 0)) FROM pg_stat_user_tables"
        return int(postgres.run(url, query))

    before = rows_read()
    with connect(url) as queue:
        page = queue.store.list("ready/")

    assert len(page) == 1000
    assert 1000 <= rows_read() - before < 1100


@pytest.mark.parametrize(("default", "used"), [("off", "local"), ("remote_apply", "remote_apply")])
def test_writes_wait_for_the_disk_whatever_the_servers_default(postgres, url, default, used):
    column = "setting text DEFAULT current_setting('synchronous_commit')"
    postgres.run(url, f"{CREATE_TABLE.format(table='buquet')}; ALTER TABLE buquet ADD {column}")

    open_store(f"{url}?options=-c%20synchronous_commit%3D{default}").put("a", b"")

    assert postgres.run(url, "SELECT setting FROM buquet") == used


def test_the_server_does_not_compile_statements(postgres, url):
    view = "SELECT current_setting('jit') AS key, now() AS modified"
    postgres.run(url, f"CREATE VIEW buquet AS {view}")

    [setting] = open_store(f"{url}?options=-cjit%3Don").list("")

    assert setting.key == "off"


def test_statements_prepared_on_a_small_table_do_not_scan_it(postgres, url, store):
    scans = "SELECT seq_scan FROM pg_stat_user_tables WHERE relname = 'buquet'"

    def count_scans():
        store.close()  # a session reports its statistics when it ends
        wait_until(lambda: postgres.run(url, OTHER_CONNECTIONS) == "0")
        return postgres.run(url, scans)

    store.put("a", b"")
    postgres.run(url, "ANALYZE buquet_queue.buquet")
    scans_before = count_scans()

    for _ in range(10):
        store.commit(new_change(store, "a", if_match=store.get("a").etag, drop=("b",)))

    assert count_scans() == scans_before


def test_a_write_succeeds_after_the_server_has_lost_its_prepared_statements(store):
    for _ in range(3):
        store.put("a", b"1")
    assert store._request("list", "SELECT name FROM pg_prepared_statements", ())
    store._request("list", "DEALLOCATE ALL", ())

    assert store.put("a", b"2") == store.get("a").etag


def test_polls_and_sweeps_do_not_download_delayed_entries(queue, monkeypatch):
    for hours in range(1, 30):
        queue.submit("mail", delay=timedelta(hours=hours))
    worker = Worker(queue, poll_max=0.1, check=False)
    worker.task("mail")(str)
    run = Connection.run
    page_sizes = []

    def count_rows(connection, statement, *timeouts):
        response = run(connection, statement, *timeouts)
        if b"ready/%" in statement.values:
            page_sizes.append(len(response.rows))
        return response

    monkeypatch.setattr(Connection, "run", count_rows)

    Sweeper(queue).sweep_once()
    with at_work(worker):
        wait_until(lambda: len(page_sizes) > 5)

    page_sizes.remove(max(page_sizes))  # a new worker lists the whole index once
    assert set(page_sizes) == {1}


def test_requests_are_counted(url):
    open_store(url).put("a", b"")
    requests = []
    store = open_store(url, on_request=requests.append)

    store.put("a", b"")
    store.get("a")
    store.list("")
    store.delete(["a", "b"])

    assert requests == ["put", "get", "list", "delete"]


# --- the clock


class ClockAhead(SystemClock):
    def now(self):
        return super().now() + timedelta(hours=1)


def test_deadlines_follow_the_servers_clock(url, queue):
    task = queue.submit("mail", "hi", ttl=600)

    with connect(url, clock=ClockAhead()) as ahead:
        worker = Worker(ahead)
        worker.task("mail")(str.upper)
        before = datetime.now(UTC)
        worker.run(burst=True)
        submitted = ahead.submit("other", ttl=600)

    assert queue.get(task.id).status == "completed"
    assert before < submitted.expires_at < datetime.now(UTC) + timedelta(seconds=660)


# --- connections


def test_many_threads_and_queues_share_three_connections(postgres, url):
    queues = [connect(f"{url}?table=queue_{number % 2}") for number in range(40)]

    at_once(lambda n: [queues[n].submit("mail") for _ in range(5)], threads=40)

    assert postgres.run(url, CONNECTIONS) == "3"
    assert len(list(queues[0].list())) == 100


def test_heartbeats_continue_while_all_other_connections_are_blocked(
    postgres, url, queue, admin, monkeypatch
):
    monkeypatch.setattr(bucket, "READ_TIMEOUT_SECONDS", 600)  # so that they stay blocked
    observer = connect(f"{url}?application_name=observer")
    worker = Worker(queue, lease=3)
    heartbeats = set()

    @worker.task("block")
    def block(_):
        queue.store.put("locked", b"")

    def count_heartbeats():
        heartbeats.update(record.heartbeat_at for record in observer.workers())
        return len(heartbeats)

    queue.store.put("locked", b"")
    admin.execute("SELECT FROM buquet_queue.buquet WHERE key = 'locked' FOR UPDATE")
    tasks = queue.submit_many([("block", number) for number in range(8)])
    with at_work(worker):
        with admin:
            wait_until(lambda: postgres.run(url, BLOCKED) == "3")
            wait_until(lambda: count_heartbeats() >= 5)
            assert postgres.run(url, CONNECTIONS) == "4"
        finished = observer.wait([task.id for task in tasks], timeout=60)

    assert {(task.status, task.attempt) for task in finished} == {("completed", 1)}


def test_requests_do_not_pile_up_behind_a_locked_table(postgres, url, store, admin):
    store.put("a", b"")
    admin.execute("LOCK TABLE buquet_queue.buquet")
    impatient = open_store(url, give_up_after=0.3)

    for _ in range(5):
        with pytest.raises(StoreUnavailable):
            impatient.put("a", b"")

    wait_until(lambda: postgres.run(url, BLOCKED) == "0")


def test_a_broken_request_leaves_the_heartbeat_connection_open(postgres, url, store, admin):
    as_heartbeat(store.put)("a", b"")
    admin.execute("LOCK TABLE buquet_queue.buquet")
    heartbeat_pid = postgres.run(url, CONNECTIONS.replace("count(*)", "pid"))

    with ThreadPoolExecutor() as threads:
        threads.submit(store.put, "b", b"", if_absent=True)
        wait_until(lambda: postgres.run(url, BLOCKED) == "1")
        postgres.run(url, BLOCKED.replace("count(*)", "pg_terminate_backend(pid)"))
    admin.rollback()
    as_heartbeat(store.get)("a")

    assert heartbeat_pid in postgres.run(url, CONNECTIONS.replace("count(*)", "pid")).split()


def test_an_old_idle_connection_is_replaced(postgres, url):
    clock = FakeClock()
    store = open_store(url, clock=clock)
    backends = CONNECTIONS.replace("count(*)", "max(backend_start)")
    store.put("a", b"")
    first = postgres.run(url, backends)

    clock.advance(seconds=50)
    store.get("a")
    assert postgres.run(url, backends) == first

    clock.advance(seconds=70)
    store.get("a")
    assert postgres.run(url, backends) != first


def test_open_connections_are_used_if_the_server_accepts_no_more(postgres, url, role):
    postgres.run(
        url, f"GRANT CREATE ON SCHEMA public TO {role}; ALTER ROLE {role} CONNECTION LIMIT 1"
    )
    store = open_store(logged_in(url, f"{role}:hunter2"))
    store.put("a", b"")

    at_once(lambda n: store.put(str(n), b""))

    assert len(store.list("")) == 5


# --- outages


def test_the_first_write_after_a_restart_is_not_unclear(postgres, store):
    etag = store.put("a", b"1")

    postgres.control("restart")

    assert isinstance(store.put("a", b"2", if_match=etag), str)


def test_a_conditional_write_is_not_repeated_if_its_connection_breaks(postgres, url, store, admin):
    etag = store.put("a", b"1")
    admin.execute("LOCK TABLE buquet_queue.buquet")

    with ThreadPoolExecutor() as threads:
        write = threads.submit(store.put, "a", b"2", if_match=etag)
        wait_until(lambda: postgres.run(url, BLOCKED) == "1")
        postgres.run(url, BLOCKED.replace("count(*)", "pg_terminate_backend(pid)"))
        admin.rollback()

        assert isinstance(write.exception(60), StoreUnclear)


@pytest.mark.parametrize("mode", ["fast", "immediate"])
def test_restarts_lose_and_repeat_no_task(postgres, queue, mode):
    runs = Counter()
    worker = Worker(queue)
    worker.task("mail")(lambda number: runs.update([number]))

    with at_work(worker), ThreadPoolExecutor(4) as producers:
        submits = []
        for start in (0, 100, 200):
            submits += [producers.submit(queue.submit, "mail", start + n) for n in range(100)]
            wait_until(lambda start=start: len(runs) > start, seconds=60)
            postgres.control("restart", mode)
        tasks = queue.wait([submit.result().id for submit in submits], timeout=120)

    assert runs == dict.fromkeys(range(300), 1)
    assert {task.status for task in tasks} == {"completed"}


def test_a_frozen_server_fails_submits_and_the_queue_works_afterwards(postgres, url):
    queue = connect(url, give_up_after=1)
    connect(url).submit("mail")
    queue.now()

    with postgres.frozen():
        with pytest.raises(SubmitUnclear):  # on the open connection
            queue.submit("mail")
        with pytest.raises(StoreUnavailable, match="while connecting"):
            queue.submit("mail")

    patient = connect(url)
    assert patient.get(patient.submit("mail", 7).id).input == 7


# --- mistakes


def failure_of_submit(url, kind):
    """Return the message of a submit's error, which must come without retries or the password."""
    requests = []
    queue = connect(url, on_request=requests.append)
    with pytest.raises(kind) as caught:
        queue.submit("mail")

    assert len(requests) <= 3  # the clock, the write, and creating the table
    assert "hunter" not in "".join(traceback.format_exception(caught.value))
    return str(caught.value)


@pytest.mark.parametrize("login", ["{}:hunter3", "{}", "nobody:hunter2"])
def test_a_wrong_login_is_denied(url, role, login):
    message = failure_of_submit(logged_in(url, login.format(role)), StoreAccessDenied)

    assert "user name and password" in message


@pytest.mark.parametrize(
    ("suffix", "kind", "text"),
    [
        ("_typo", StoreNotFound, '_typo" does not exist'),
        ("?table=typo.buquet", StoreNotFound, "Create the schema"),
        ("?table=pg_class", StoreMisconfigured, "choose another"),
        ("?sslmode=require", StoreMisconfigured, "does not support SSL"),
        ("?sslmode=always", StoreMisconfigured, "invalid sslmode"),
        ("", StoreAccessDenied, "permission denied for schema public"),
    ],
)
def test_a_wrong_url_or_missing_privilege_is_explained(url, role, suffix, kind, text):
    assert text in failure_of_submit(logged_in(url, f"{role}:hunter2") + suffix, kind)


def test_a_role_without_privileges_on_the_table_is_denied(url, role, store):
    store.put("a", b"")

    message = failure_of_submit(logged_in(url, f"{role}:hunter2"), StoreAccessDenied)

    assert "permission denied for schema buquet_queue" in message


@pytest.mark.long
def test_a_replica_can_be_read_and_refuses_submits():
    with postgres_server() as server:
        task = connect(server.url()).submit("mail")
        (server.folder / "data/standby.signal").touch()
        server.control("restart", "fast")

        with pytest.raises(StoreUnavailable, match="replica"):
            connect(server.url(), give_up_after=1).submit("mail")
        assert connect(server.url()).get(task.id).status == "pending"
