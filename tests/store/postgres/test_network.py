"""Failovers, silent connections and slow links."""

from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from buquet import StoreAccessDenied, StoreUnavailable, connect
from buquet.store import bucket, open_store
from buquet.store.patience import without_retries
from buquet.store.postgres import store as postgres_store
from buquet.testing.conformance import at_once
from tests.store.postgres.proxy import Proxy
from tests.support.helpers import wait_until
from tests.support.ports import refusing_port
from tests.support.postgres import pgbouncer, postgres_server
from tests.support.processes import worker_process

WRITABLE = "?target_session_attrs=read-write"

APP = """
from buquet import Worker, connect

worker = Worker(connect(give_up_after=2))
worker.task("mail")(str)
"""


def at_ports(url, *ports):
    hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
    return f"postgresql://postgres@{hosts}/{url.rpartition('/')[2]}"


@pytest.fixture
def proxy(postgres):
    with Proxy(postgres.port) as proxy:
        yield proxy


@pytest.fixture
def down():
    with refusing_port() as port:
        yield port


@pytest.fixture(scope="module")
def replica():
    with postgres_server() as server:
        (server.folder / "data/standby.signal").touch()
        server.control("restart", "fast")
        yield server


# --- failovers


@pytest.mark.long
@pytest.mark.parametrize("query", [WRITABLE, "?target_session_attrs=primary", ""])
@pytest.mark.parametrize("host_count", [1, 2])
def test_a_replica_is_an_outage(replica, down, query, host_count):
    store = open_store(at_ports(replica.url(), *[down, replica.port][-host_count:]) + query)

    with pytest.raises(StoreUnavailable, match=r"failover.*replica"):
        without_retries(lambda: store.put("a", b""))


@pytest.mark.long
def test_a_supervised_worker_waits_until_its_replica_is_promoted(environment, tmp_path):
    (tmp_path / "app.py").write_text(APP)
    with postgres_server() as server:
        task = connect(server.url()).submit("mail")
        (server.folder / "data/standby.signal").touch()
        server.control("restart", "fast")
        environment["BUQUET_URL"] = server.url()

        with worker_process(environment, "app:worker", "--processes=1", folder=tmp_path) as process:
            assert any("will try again" in line for line in process.stderr)
            server.run(server.url(), "SELECT pg_promote()")

            assert connect(server.url()).wait(task.id, timeout=90).status == "completed"
            process.terminate()
            assert process.wait(90) == 0


def test_a_wrong_login_is_denied_among_several_hosts(postgres, down):
    url = at_ports(postgres.url(), down, postgres.port).replace("postgres@", "ann:wrong@")

    with pytest.raises(StoreAccessDenied):
        connect(url + WRITABLE).submit("mail")


@pytest.mark.parametrize("host_count", [1, 2])
def test_a_write_to_a_demoted_server_waits_for_a_writable_one(postgres, url, down, host_count):
    def set_read_only(value):
        postgres.run(url, f"ALTER SYSTEM SET default_transaction_read_only = {value}")
        postgres.run(url, "SELECT pg_reload_conf()")
        wait_until(lambda: postgres.run(url, "SHOW transaction_read_only") == value)

    tries = []
    hosts = url if host_count == 1 else at_ports(url, down, postgres.port) + WRITABLE
    store = open_store(hosts, give_up_after=60, on_request=tries.append)
    etag = store.put("a", b"1")
    tries.clear()

    with ThreadPoolExecutor() as threads:
        set_read_only("on")
        write = threads.submit(store.put, "a", b"2", if_match=etag)
        wait_until(lambda: len(tries) >= 3 or write.done())
        set_read_only("off")

    assert write.result() == store.get("a").etag
    assert len(tries) > 3


# --- silent connections


@pytest.fixture
def hasty(url, proxy, monkeypatch):
    """A queue with an open connection, whose first try may use up all of `give_up_after`."""
    monkeypatch.setattr(bucket, "READ_TIMEOUT_SECONDS", 20)
    monkeypatch.setattr(postgres_store, "STALL_SHARE", 0, raising=False)
    with connect(at_ports(url, proxy.port), give_up_after=20, doorbell=False) as queue:
        queue.submit("first")
        yield queue


@pytest.mark.parametrize("side", ["clients", "servers"])
def test_a_submit_on_a_silent_connection_is_sent_again_and_stored_once(hasty, proxy, side):
    proxy.muted.update(getattr(proxy, side))

    hasty.submit("mail")

    assert sorted(task.task_type for task in hasty.list()) == ["first", "mail"]


def test_a_long_upload_is_not_taken_for_a_silent_connection(hasty, proxy):
    proxy.bytes_per_second = 100_000

    hasty.store.put("large", bytes(250_000))

    assert len(proxy.clients) == 1


@pytest.mark.heavy
def test_a_write_keeps_its_place_while_it_waits_for_a_busy_pooler(postgres, url, monkeypatch):
    monkeypatch.setattr(bucket, "READ_TIMEOUT_SECONDS", 20)
    monkeypatch.setattr(postgres_store, "STALL_SHARE", 0)
    busy_seconds = 3 * postgres_store.MIN_STALL_SECONDS

    with (
        pgbouncer(postgres) as port,
        Proxy(port) as proxy,
        connect(at_ports(url, proxy.port), give_up_after=20) as queue,
        psycopg.connect(at_ports(url, port)) as first,
        psycopg.connect(at_ports(url, port)) as second,
        ThreadPoolExecutor() as threads,
    ):
        queue.submit("first")
        connection_count = len(proxy.clients)
        for client in (first, second):  # their transactions fill the pool
            client.execute("SELECT 1")
        threads.submit(first.execute, f"SELECT pg_sleep({busy_seconds}); COMMIT")

        queue.submit("mail")

        assert len(proxy.clients) == connection_count


@pytest.fixture
def short_tries(monkeypatch):
    monkeypatch.setattr(bucket, "READ_TIMEOUT_SECONDS", 1)


@pytest.mark.usefixtures("short_tries")
def test_the_next_host_is_tried_if_the_first_is_silent(postgres, url, proxy):
    proxy.connect_delay = 600
    hosts = at_ports(url, proxy.port, postgres.port)

    with connect(f"{hosts}?connect_timeout=600", give_up_after=20) as queue:
        queue.submit("mail")

    assert len(list(connect(url).list())) == 1


@pytest.mark.usefixtures("short_tries")
def test_a_database_that_wakes_up_slowly_is_preferred_to_its_replica(postgres, proxy, replica):
    open_store(postgres.url()).put("server", b"primary")
    proxy.connect_delay = 2.2  # longer than a second thread waits

    store = open_store(at_ports(postgres.url(), proxy.port, replica.port), give_up_after=20)

    assert store.get("server").body == b"primary"


@pytest.mark.usefixtures("short_tries")
def test_second_attempts_to_connect_stay_within_max_connections(url, proxy):
    proxy.connect_delay = 1.5
    store = open_store(at_ports(url, proxy.port), give_up_after=20)

    at_once(lambda _: store.get("a"), threads=3)

    assert len(proxy.clients) <= 4
