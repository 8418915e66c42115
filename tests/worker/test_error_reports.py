"""What is stored and logged about a failed attempt."""

import runpy
import socket
import threading

import pytest
from attrs import evolve

from buquet import RetryPolicy
from buquet.client.query.report import report_on
from buquet.core import transitions
from buquet.core.times import format_duration
from tests.support.helpers import World


def attempt(handler, **options):
    worker = World().worker()
    worker.task("work")(handler)
    task = worker.queue.submit("work", **options)
    worker.drain()
    return worker.queue.get(task.id)


def explicit(input):
    raise RuntimeError("outer") from KeyError("root")


def implicit(input):
    try:
        {}["root"]
    finally:
        raise RuntimeError("outer")


def grouped(input):
    raise RuntimeError("outer") from ExceptionGroup("all", [KeyError("root")])


def long_and_circular(input):
    error = root = KeyError("root")
    for _ in range(50):
        cause, error = error, RuntimeError("x" * 5000)
        error.__cause__ = cause
    root.__cause__ = error
    raise error


@pytest.mark.parametrize("handler", [explicit, implicit, grouped, long_and_circular])
def test_a_stored_traceback_has_the_root_cause(handler):
    trace = attempt(handler).last_traceback

    assert "KeyError: 'root'" in trace
    assert trace.endswith("\nRuntimeError")
    assert len(trace) <= 3000


SHOP = """
import requests

def fetch(port):
    with requests.Session() as session:
        session.trust_env = False
        session.get(f"http://127.0.0.1:{port}", timeout=30)

def plain(port):
    fetch(port)

def wrapping(port):
    try:
        fetch(port)
    except OSError as error:
        raise RuntimeError from error
"""


def hang_up(server):
    server.accept()[0].close()


@pytest.mark.parametrize("folder", ["src", "site-packages"])
@pytest.mark.parametrize("name", ["plain", "wrapping"])
def test_library_frames_are_dropped_first(tmp_path, folder, name):
    (tmp_path / folder).mkdir()
    (path := tmp_path / folder / "shop.py").write_text(SHOP)
    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=hang_up, args=[server], daemon=True).start()
        task = attempt(runpy.run_path(str(path))[name], input=server.getsockname()[1])

    for part in (f"in {name}\n", "in fetch\n", "library frames omitted", "ProtocolError"):
        assert part in task.last_traceback
    assert len(task.last_traceback) <= 3000


def test_a_suppressed_context_is_not_stored():
    def handler(input):
        try:
            {}["root"]
        except KeyError:
            raise RuntimeError from None

    assert "KeyError" not in attempt(handler).last_traceback


def test_the_log_says_when_the_retry_is_due(caplog):
    task = attempt(explicit, retry_policy=RetryPolicy(400))

    wait = format_duration(task.available_at - task.updated_at)
    assert f"failed on attempt 1 of 4, and will be retried in about {wait}: " in caplog.text


def test_a_handler_reaches_its_queue():
    task = attempt(lambda input, context: context.queue.get(context.task.id).status)

    assert task.output == "running"


def test_a_report_has_the_error_that_led_to_an_expiry():
    task = attempt(explicit, ttl=60, retry_policy=RetryPolicy(400))

    report = report_on([task], task.updated_at)["work"]

    assert report.expiries == {"retry too late": 1}
    assert [error for error, _ in report.failures.elements()] == ["RuntimeError"]


def test_a_task_that_expires_with_its_worker_drops_the_traceback_of_an_earlier_attempt():
    task = attempt(explicit, ttl=60)
    facts = transitions.Facts(now=task.expires_at, by="dead")
    claimed = transitions.claim(task, facts, lease_id="1", lease_expires_at=facts.now)

    lost = transitions.recover(claimed, facts)

    assert (lost.expiry_reason, lost.last_traceback) == ("worker lost", None)


@pytest.mark.parametrize("file", ["mail.py", "mail (1).py"])
@pytest.mark.parametrize(
    "message", ["User nobody not found.", "", "a: b (c.py:1)", "two\nlines\n", "open (", "(x)"]
)
def test_error_type_and_message_are_those_of_the_exception(message, file):
    module = {}
    exec(compile("def fail(input): raise LookupError(input)", file, "exec"), module)

    task = attempt(module["fail"], input=message)

    assert (task.error_type, task.error_message) == ("LookupError", message)


@pytest.mark.parametrize(
    "error",
    [
        None,
        "worker lost: web-1 stopped responding and its lease expired.",
        "It was rescheduled more than 3 times.",
        "Waiting for a worker with newer code: no such argument (region)",
    ],
)
def test_an_error_without_an_exception_has_no_type(error):
    task = evolve(attempt(explicit), last_error=error)

    assert (task.error_type, task.error_message) == (None, error)
