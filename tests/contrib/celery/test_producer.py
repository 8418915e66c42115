"""A call reaches its task as it would through Redis: its fields, priority, queue and serializer."""

import os
import tracemalloc
from fractions import Fraction

import pytest
from celery import chord
from kombu import Queue as CeleryQueue
from kombu.exceptions import EncodeError

from buquet import ConfigurationError
from buquet.core import payload
from tests.contrib.celery.apps import declare, declare_tasks, run_all

PICKLE = {
    "task_serializer": "pickle",
    "result_serializer": "pickle",
    "accept_content": ["json", "pickle"],
}


def test_request_has_the_fields_of_celerys_message(app):
    seen = []

    @app.task(bind=True)
    def look(self, value):
        seen.append(vars(self.request).copy())
        if self.request.retries == 0 and value == 2:
            raise self.retry(countdown=30)

    plain = look.delay(1)
    run_all(app)
    options = {"correlation_id": "order 7", "reply_to": "desk", "region": ["eu"], "lock": object()}
    look.apply_async((2,), countdown=10, time_limit=9, **options)
    run_all(app)

    first, second, retry = seen
    assert (first["eta"], list(first["timelimit"]), first["argsrepr"]) == (None, [None] * 2, "(1,)")
    assert (first["correlation_id"], first["reply_to"]) == (plain.id, app.thread_oid)
    assert (second["correlation_id"], second["reply_to"]) == ("order 7", "desk")
    assert (list(second["timelimit"]), second["properties"]["region"]) == ([9, None], ["eu"])
    assert second["eta"] < retry["eta"]


@pytest.mark.parametrize(
    ("settings", "order"),
    [
        ({}, [0, 3, 255]),
        ({"broker_url": "redis://127.0.0.1:1", "task_queue_max_priority": 9}, [0, 3, 255]),
        ({"broker_url": "pyamqp://127.0.0.1:1"}, [255, 3, 0]),
        ({"task_queue_max_priority": 9}, [255, 3, 0]),
        ({"task_queues": [CeleryQueue("celery", max_priority=9)]}, [255, 3, 0]),
    ],
)
def test_priority_0_runs_first_unless_the_app_comes_from_rabbitmq(
    make_app, monkeypatch, settings, order
):
    monkeypatch.setenv("BUQUET_URL", "memory:")
    app = make_app(**settings)
    tasks = declare_tasks(app)

    for priority in (3, 0, 255):
        tasks.echo.apply_async((priority,), priority=priority)
    run_all(app)

    assert [priority for _, priority in tasks.calls] == order


def test_pickle_carries_arguments_results_and_exceptions(make_app):
    app = make_app(**PICKLE, result_extended=True)
    tasks = declare_tasks(app)

    @app.task(bind=True)
    def refuse(self, value):
        if not self.request.retries:
            raise self.retry(countdown=1)
        raise KeyError(value)

    header = [tasks.add.s(Fraction(1, 3), 1), tasks.echo.s(Fraction(1, 3))]
    total = chord(header, tasks.total.s()).delay()
    refused = refuse.delay({1})
    run_all(app)

    assert total.get() == Fraction(5, 3)
    assert refused.result.args == ({1},)
    assert list(refused.args) == [{1}]


class MakesFolder(str):
    """A path at which a folder appears if the object is unpickled."""

    __slots__ = ()

    def __reduce__(self):
        return os.mkdir, (str(self),)


@pytest.mark.parametrize(
    "settings", [{}, {"task_serializer": "pickle", "result_serializer": "pickle"}]
)
def test_app_that_does_not_accept_pickle_never_unpickles(make_app, tmp_path, settings):
    trap = MakesFolder(tmp_path / "unpickled")
    sender = make_app(**PICKLE)
    sent = sender.send_task("echo", [trap])
    sender.backend.store_result("stored", trap, "SUCCESS")
    app = make_app(sender.queue, **settings)
    tasks = declare_tasks(app)

    run_all(app)

    assert (tasks.calls, app.AsyncResult(sent.id).state) == ([], "FAILURE")
    assert app.AsyncResult("stored").get() == trap
    assert not (tmp_path / "unpickled").exists()


def test_result_stays_json_if_the_app_could_not_read_its_serializer(make_app):
    app = make_app(result_serializer="pickle")

    result = declare_tasks(app).echo.delay(1)
    run_all(app)

    assert result.get() == 1


def test_protocol_1_is_refused(make_app):
    app = make_app(task_protocol=1)

    with pytest.raises(ConfigurationError, match="task_protocol"):
        declare_tasks(app).echo.delay()


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_huge_call_is_refused_without_being_copied(app, monkeypatch, serializer):
    monkeypatch.setattr(payload, "MAX_PAYLOAD_BYTES", 1_000_000)
    store = declare(app, "store", serializer=serializer)(lambda rows: None)
    store.delay([])
    rows = [{"text": "x" * 12_000_000}]

    tracemalloc.start()
    try:
        with pytest.raises(EncodeError):
            store.delay(rows)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < 1_000_000
