"""The code in the page on observability, with the real SDK of Sentry and a server of our own."""

import gzip
import json
import os
import re
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
from sentry_sdk.consts import DEFAULT_OPTIONS, VERSION

from tests.docs.reading import ROOT, blocks, shown

PAGE = "\n".join(blocks(ROOT / "docs" / "observability.md", "python"))

SCENARIO = """
import logging.config
from buquet import CancelledError, PermanentError, RescheduleError

logging.config.dictConfig(LOGGING)

@worker.task("work")
def work(input):
    logging.getLogger("shop").warning("no answer")
    raise {"wrong": ValueError("wrong"), "never": PermanentError("never"),
           "later": RescheduleError(60), "cancelled": CancelledError("x")}[input]

inputs = "wrong", "never", "later", "cancelled"
tasks = queue.submit_many([("work", each) for each in inputs], max_retries=1)
queue.submit("work", "late", ttl_seconds=0)
worker.drain()
queue.store.clock.sleep(1)  # until the retry is due
worker.drain()
print(*(task.id for task in tasks))
"""
"""What tasks of the page's worker can come to: two fail for good, one of them at its second try."""


def events_in(envelope: bytes) -> list[dict[str, Any]]:
    """The events in what the SDK has sent: lines of JSON, each item after a header of its own."""
    _, *items = (json.loads(line) for line in envelope.splitlines() if line)
    pairs = zip(items[::2], items[1::2], strict=True)
    return [item for header, item in pairs if header["type"] == "event"]


def run_with_sentry(folder: Path, scenario: str) -> tuple[Any, list[dict[str, Any]]]:
    """Run the page's code and a scenario; return the process, and the events that it has sent."""
    events: list[dict[str, Any]] = []

    class Sentry(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            is_zipped = self.headers.get("Content-Encoding") == "gzip"
            events.extend(events_in(gzip.decompress(body) if is_zipped else body))
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_: Any) -> None:
            pass

    (folder / "app.py").write_text(PAGE + scenario)
    dsn = "http://key@127.0.0.1:{}/1"
    with HTTPServer(("127.0.0.1", 0), Sentry) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        run = subprocess.run(
            [sys.executable, "app.py"],
            env=os.environ
            | {"BUQUET_URL": "memory:", "SENTRY_DSN": dsn.format(server.server_port)},
            cwd=folder,
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
        )
        server.shutdown()

    assert run.returncode == 0, run.stderr
    return run, events


@pytest.mark.long
def test_each_task_that_fails_for_good_is_one_event_and_each_line_of_its_log_names_it(
    tmp_path: Path,
) -> None:
    run, events = run_with_sentry(tmp_path, SCENARIO)

    printed, ids = run.stdout.splitlines()
    wrong, never, *others = ids.split()
    assert [printed] == shown(PAGE)

    assert len(events) == 2
    assert {event["tags"]["task_type"] for event in events} == {"work"}
    assert {
        event["tags"]["task"]: [each["type"] for each in event["exception"]["values"]]
        for event in events
    } == {wrong: ["ValueError"], never: ["PermanentError"]}

    logged = [json.loads(line) for line in run.stderr.splitlines()]
    by_handlers = [each["task_id"] for each in logged if each["logger"] == "shop"]
    assert sorted(by_handlers) == sorted([wrong, wrong, never, *others])
    failures = [each["task_id"] for each in logged if each["level"] == "ERROR"]
    assert sorted(failures) == sorted([wrong, never])


MARKING = """
from buquet import Worker, connect

sentry_sdk.set_tag("service", "shop")
logging.getLogger("buquet").setLevel("INFO")
marking = Worker(connect("sqlite:///queue.db"), threads=2)

def mark(name):
    sentry_sdk.set_user({"id": name})
    sentry_sdk.set_tag(name, "isolation scope")
    sentry_sdk.get_current_scope().set_tag(f"{name}-current", "current scope")
    sentry_sdk.add_breadcrumb(message=name)

@marking.task("fail", max_retries=0)
def fail(name):
    mark(name)
    raise ValueError(name)

@marking.task("alone", isolate=True)
def alone(name):
    mark(name)
    sentry_sdk.capture_message(name)
    sentry_sdk.flush()

@marking.on_failed
def hook(task):
    mark(name := f"hook-{task.input}")
    raise ValueError(name)

if __name__ == "__main__":
    marking.queue.submit_many([("fail", f"task-{n}") for n in range(10)])
    marking.queue.submit_many([("alone", f"child-{n}") for n in range(3)])
    marking.run(burst=True)
"""


@pytest.mark.long
def test_sentry_scope_is_isolated_per_attempt_and_hook(tmp_path):
    _, events = run_with_sentry(tmp_path, MARKING)

    assert len(events) == 10 + 10 + 3
    for event in events:
        name = event.get("message") or event["exception"]["values"][0]["value"]
        assert event["user"] == {"id": name}
        assert event["tags"].keys() - {"task", "task_type"} == {"service", name, f"{name}-current"}
        assert [each["message"] for each in event["breadcrumbs"]["values"]] == [name]


ON_DJANGO = """
import django
from django.conf import settings

backend = {"BACKEND": "buquet.contrib.django.backend.BuquetBackend", "OPTIONS": {"max_retries": 0}}
settings.configure(INSTALLED_APPS=["buquet.contrib.django"], TASKS={"default": backend})
django.setup()

from buquet.contrib.django.worker import make_worker
from shop import fail

del sentry_sdk.get_client().integrations["dedupe"]  # in sentry-sdk 3, it drops one of the two
for name in ("ann", "bob"):
    fail.enqueue(name)
make_worker().run(burst=True)
"""

SHOP = """
import sentry_sdk
from django.tasks import task

@task
def fail(name):
    sentry_sdk.set_user({"id": name})
    raise ValueError(name)
"""


@pytest.mark.long
def test_a_failed_task_of_django_is_one_event_with_its_user(tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)

    _, events = run_with_sentry(tmp_path, ON_DJANGO)

    assert sorted(event.get("user", {}).get("id", "") for event in events) == ["ann", "bob"]


def test_sentry_has_the_option_that_the_page_names_for_its_version():
    page = (ROOT / "docs" / "observability.md").read_text("utf-8")
    options = {major: name for name, major in re.findall(r"`(\w+)=.*?` in sentry-sdk (\d)", page)}

    assert options[VERSION[0]] in DEFAULT_OPTIONS
