"""Notifications, on a real server."""

from contextlib import closing, contextmanager

import django
import psycopg
import pytest
from django.db import transaction
from django.test import override_settings

from buquet import Queue, Worker, connect
from buquet.contrib.django import submit_on_commit, tasks
from buquet.ledger.doorbell import Doorbell
from buquet.store import open_store
from buquet.store.abilities import abilities_of
from buquet.store.heartbeats import as_heartbeat
from buquet.store.notifications import MAX_NOTIFICATIONS_IN_A_ROW
from buquet.store.postgres import connection
from buquet.testing import FakeClock
from tests.store.postgres.proxy import Proxy
from tests.support.helpers import at_work, wait_until
from tests.support.postgres import pgbouncer

CHANNEL = "buquet:buquet_queue.buquet"


def channels_of(queue):
    """Ask the server on which channels the heartbeats' connection listens."""
    rows = as_heartbeat(queue.store._request)("get", lambda _: "SELECT pg_listening_channels()", ())
    return sorted(channel.decode() for (channel,) in rows)


@contextmanager
def subscribed(queue):
    queue.store.put("unrelated", b"")
    with closing(abilities_of(queue.store).subscribe()) as subscription:
        channels_of(queue)  # opens the connection
        subscription.receive(0)
        yield subscription


def received(postgres, url, subscription, channel=CHANNEL):
    """Return the keys that have been announced so far."""
    postgres.run(url, f"SELECT pg_notify('{channel}', 'end')")
    keys = []
    wait_until(lambda: keys.extend(subscription.receive(1)) or "end" in keys)
    return keys[:-1]


@contextmanager
def listening_worker(url, monkeypatch, **settings):
    """Run a worker that finds new tasks only through notifications."""
    monkeypatch.setattr(Doorbell, "ring", lambda _: None)
    with connect(f"{url}?application_name=worker") as queue:
        worker = Worker(queue, poll_max=3600, check=False, **settings)
        worker.task("mail")(str)
        with at_work(worker):
            wait_until(lambda: channels_of(queue) == [CHANNEL])
            yield queue


def wait_for_a_prompt_start(queue):
    task = queue.submit("mail")
    # The worker may not listen yet, so keep submitting.
    wait_until(lambda: queue.submit("mail") and queue.get(task.id).status == "completed")


def test_only_tasks_that_can_start_are_announced(postgres, url, queue):
    with subscribed(queue) as subscription:
        task = queue.submit("mail")
        queue.submit("mail", delay=60)
        queue.submit("mail", depends_on=[task.id])
        connect(url, doorbell=False).submit("mail")
        unique = queue.submit("mail", unique="welcome")

        first, second = received(postgres, url, subscription)

    assert task.batch_id in first
    assert unique.batch_id in second


def test_only_tasks_that_wait_for_the_commit_are_announced_from_djangos_atomic(
    postgres, url, queue, monkeypatch
):
    django.setup()
    monkeypatch.setattr("buquet.contrib.django.queues.connect", lambda **_: queue)
    backend = {"BACKEND": "buquet.contrib.django.backend.BuquetBackend"}
    with override_settings(TASKS={"default": backend}), subscribed(tasks.queue) as subscription:
        with transaction.atomic():
            queue.submit("mail")
            queue.submit("mail", unique="welcome")
            queue.submit_many([("mail", None)] * 3, batch_size=1)  # in other threads
            connect(url).submit("mail")
            task_id = submit_on_commit(("mail", None))

        [key] = received(postgres, url, subscription)

    assert queue.get(task_id).batch_id in key


def test_a_producer_limits_its_notifications(postgres, url, queue):
    hasty = connect(url, clock=FakeClock())
    with subscribed(queue) as subscription:
        for _ in range(30):
            hasty.submit("mail")

        count = len(received(postgres, url, subscription))

    assert count == pytest.approx(MAX_NOTIFICATIONS_IN_A_ROW, abs=1)


def test_workers_of_one_process_share_a_connection_until_the_last_stops(postgres, url, queue):
    with subscribed(queue) as first:
        with subscribed(queue) as second, subscribed(connect(f"{url}?table=other")) as other:
            queue.submit("mail")
            channels_of(queue)  # a heartbeat reads the notification from the socket

            assert received(postgres, url, other, "buquet:buquet_queue.other") == []
            assert len(first.receive(30)) == len(second.receive(30)) == 1
        assert channels_of(queue) == [CHANNEL]
    assert channels_of(queue) == []


@pytest.mark.parametrize(
    "statement", ["1 / 0", "pg_terminate_backend(pg_backend_pid())", "pg_sleep(9)"]
)
def test_a_failed_notification_does_not_fail_or_repeat_a_submit(url, store, monkeypatch, statement):
    store.put("unrelated", b"")
    requests = []
    monkeypatch.setattr(Doorbell, "ring", lambda _: None)
    monkeypatch.setattr(connection, "_NOTIFY", f"SELECT pg_notify($1, $2), {statement}".encode())
    queue = Queue(open_store(url, on_request=requests.append))

    task = queue.submit("mail")

    assert requests.count("put") == 1
    assert queue.get(task.id).status == "pending"


def test_a_worker_survives_a_flood_of_malformed_notifications(postgres, url, queue, monkeypatch):
    payloads = ["", "\n\n", "ready/", "ready/0/é\u2028", "ready/" + "9" * 7000]
    with listening_worker(url, monkeypatch) as workers_queue:
        with psycopg.connect(url) as admin:
            flood = "SELECT pg_notify(%s, n::text) FROM generate_series(1, 50000) n"
            admin.execute(flood, [CHANNEL])
            for payload in payloads:
                admin.execute("SELECT pg_notify(%s, %s)", [CHANNEL, payload])

        assert channels_of(workers_queue) == [CHANNEL]
        wait_for_a_prompt_start(queue)
    assert channels_of(workers_queue) == []


@pytest.mark.long
def test_a_worker_listens_again_after_a_restart(postgres, url, queue, monkeypatch):
    with listening_worker(url, monkeypatch, lease=3600):  # so no heartbeat reconnects
        postgres.control("restart")

        wait_for_a_prompt_start(queue)


@pytest.mark.long
def test_a_heartbeat_replaces_a_silent_listening_connection(postgres, url, monkeypatch):
    monkeypatch.setattr("buquet.store.bucket.READ_TIMEOUT_SECONDS", 1)
    with Proxy(postgres.port) as proxy:
        queue = connect(url.replace(str(postgres.port), str(proxy.port), 1))
        with subscribed(queue) as subscription:
            proxy.muted.update(proxy.servers)

            assert channels_of(queue) == []
            subscription.receive(30)
            assert channels_of(queue) == [CHANNEL]


@pytest.mark.heavy
def test_nothing_is_sent_or_listened_for_through_a_pooler(postgres, url, queue):
    with pgbouncer(postgres) as port:
        pooled = connect(url.replace(str(postgres.port), str(port), 1))
        with subscribed(queue) as direct, subscribed(pooled):
            pooled.submit("mail")

            assert received(postgres, url, direct) == []
            assert channels_of(pooled) == channels_of(pooled) == []
