"""The warning of a loop of single submits to a bucket."""

from contextvars import ContextVar
from itertools import count

import pytest
from django.test import Client
from flask import Flask

from buquet import Queue, Worker
from buquet.client.submit import slow_loops
from buquet.contrib.django import get_queue, submit_on_commit
from buquet.contrib.flask import Buquet
from buquet.store import MemoryStore
from tests.contrib.buckets import new_buckets
from tests.contrib.django.project.outbox import outbox_excluded, outbox_migrated

ROUND_TRIP = 0.25


@pytest.fixture
def queue(clock, monkeypatch):
    monkeypatch.setattr(slow_loops, "_findings", count())
    monkeypatch.setattr(slow_loops, "_current_loop", ContextVar("loop", default=None))
    with new_buckets(clock):
        get_queue().store.before_commit = lambda _: clock.advance(seconds=ROUND_TRIP)
        yield get_queue()


def warnings_in(caplog):
    return [record.message for record in caplog.records if record.name == slow_loops.__name__]


@pytest.mark.long
@pytest.mark.parametrize("way", ["submit", "on commit", "outbox"])
def test_a_loop_is_warned_of_once_after_ten_seconds(queue, clock, caplog, way):
    def submit(times):
        for _ in range(times):
            queue.submit("mail", 1) if way == "submit" else submit_on_commit(("mail", 1))

    with outbox_migrated() if way == "outbox" else outbox_excluded():
        submit(1)
        clock.advance(hours=1)
        submit(39)
        assert warnings_in(caplog) == []
        submit(45)

    [warning] = warnings_in(caplog)
    assert "10 s to submit 40 tasks one by one, such as mail" in warning
    assert "submit_many" in warning


def test_no_warning_if_other_work_takes_as_long(queue, clock, caplog):
    for _ in range(50):
        queue.submit("mail")
        clock.advance(seconds=ROUND_TRIP)

    assert warnings_in(caplog) == []


def test_no_warning_for_a_few_submits_to_a_failing_store(queue, clock, caplog):
    queue.store.before_commit = lambda _: clock.advance(seconds=15)
    for _ in range(5):
        queue.submit("mail")

    assert warnings_in(caplog) == []


@pytest.mark.usefixtures("queue")
def test_no_warning_on_a_local_store(clock, caplog):
    local = Queue(MemoryStore(clock=clock))
    local.ledger.observers.append(lambda _: clock.advance(seconds=ROUND_TRIP))
    for _ in range(50):
        local.submit("mail")

    assert warnings_in(caplog) == []


@pytest.mark.parametrize("framework", ["django", "flask"])
def test_no_warning_for_requests_that_only_submit(queue, caplog, framework):
    app = Flask(__name__)
    app.config["BUQUET_URL"] = "memory:"
    Buquet(app)
    client = app.test_client() if framework == "flask" else Client()
    for _ in range(50):
        client.get("/")
        queue.submit("mail")

    assert warnings_in(caplog) == []


@pytest.mark.parametrize(("tasks", "submits", "warnings"), [(4, 20, 0), (1, 50, 1)])
def test_only_the_submits_of_one_attempt_add_up(queue, caplog, tasks, submits, warnings):
    worker = Worker(queue, check=False)
    worker.task("fan_out")(lambda _: [queue.submit("mail").id for _ in range(submits)])
    queue.submit_many([("fan_out", None)] * tasks)

    worker.drain()

    assert len(list(queue.list(task_type="mail"))) == tasks * submits
    assert len(warnings_in(caplog)) == warnings
