"""What the migration guide calls equivalent runs alike on the other queue and on buquet."""

import json
import os
import subprocess
import sys
from datetime import timedelta

import pytest

from buquet import Registry, RetryableError, Worker, connect
from buquet.testing import FakeClock
from tests.docs.reading import ROOT, blocks, python_under

CASES = {  # whether it is eager, the function, what that raises, options of apply_async
    "success": (False, "plain", None, {}),
    "no retry by default": (False, "plain", "OSError", {}),
    "self.retry": (False, "manual", "OSError", {}),
    "another error beside self.retry": (False, "manual", "KeyError", {}),
    "autoretry_for": (False, "auto", "OSError", {}),
    "not in autoretry_for": (False, "auto", "KeyError", {}),
    "dont_autoretry_for": (False, "auto", "TimeoutError", {}),
    "served queue": (False, "mail", None, {}),
    "unserved queue": (False, "video", None, {}),
    "expired": (False, "plain", None, {"expires": 0.001}),
    "in time": (False, "plain", None, {"expires": 3600, "countdown": 0.01}),
    "eager countdown": (True, "video", None, {"countdown": 3600}),
    "eager failure": (True, "plain", "OSError", {}),
    "eager self.retry": (True, "manual", "OSError", {}),
    "eager autoretry_for": (True, "auto", "OSError", {}),
    "eager expired": (True, "plain", None, {"expires": -1}),
    "eager subtask": (True, "parent", None, {}),
}

DIFFERENCES = {  # on Celery, and on buquet; the guide states each
    "eager failure": ("run, raises OSError", "run, failed, raises OSError"),
    "eager self.retry": (
        "run, raises Retry",
        "run, retry, " * 3 + "run, failed, raises RetryableError",
    ),
    "eager autoretry_for": (
        "run, raises Retry",
        "run, retry, " * 2 + "run, failed, raises OSError",
    ),
    "eager expired": ("run, SUCCESS", "expired, REVOKED"),
    "eager subtask": ("run, parent ends, SUCCESS", "parent ends, run, SUCCESS"),
}

STATES = {"completed": "SUCCESS", "failed": "FAILURE", "expired": "REVOKED", "pending": "PENDING"}


@pytest.fixture(scope="module")
def on_celery():
    done = subprocess.run(
        [sys.executable, "-P", ROOT / "tests/docs/on_celery.py"],
        input=json.dumps(CASES),
        env={},
        stdout=subprocess.PIPE,
        text=True,
        check=True,
        timeout=90,
    )
    return json.loads(done.stdout)


def application(events) -> Registry:
    """The functions of on_celery.py, on the registry of the guide."""
    names = {"__name__": "guide"}
    exec(blocks(ROOT / "docs/migrating.md", "python")[0], names)
    tasks = names["tasks"]

    def work(error):
        events.append("run")
        if error:
            raise {"OSError": OSError, "KeyError": KeyError, "TimeoutError": TimeoutError}[error]

    plain = tasks.task("plain")(work)
    tasks.task("mail", queue_name="mail")(work)
    tasks.task("video", queue_name="video")(work)
    tasks.task("auto", retry_on=(OSError,), give_up_on=(TimeoutError,), max_retries=2)(work)

    @tasks.task("manual")
    def manual(error):
        try:
            work(error)
        except OSError as cause:
            raise RetryableError("busy", delay=60) from cause

    @tasks.task("parent")
    def parent(error):
        plain.submit(error)
        events.append("parent ends")

    tasks.on_retry(lambda _: events.append("retry"))
    tasks.on_failed(lambda _: events.append("failed"))
    tasks.on_expired(lambda _: events.append("expired"))
    return tasks


def on_buquet(is_eager, name, error, given):
    events, clock = [], FakeClock()
    with connect("memory:", clock=clock, immediate=is_eager and "eager") as queue:
        tasks = application(events)
        worker = Worker(
            queue, tasks, queue_names=None if is_eager else ["default", "mail"], check=False
        )
        options = {"delay": timedelta(seconds=given.get("countdown", 0))}
        if "expires" in given:
            options["expires_at"] = queue.now() + timedelta(seconds=given["expires"])
        try:
            task = queue.submit(name, {"error": error}, **options)
        except (OSError, RetryableError) as raised:
            return [*events, f"raises {type(raised).__name__}"]
        for _ in range(0 if is_eager else 6):
            clock.advance(180)
            worker.drain()
        return [*events, STATES[queue.get(task.id).status]]


@pytest.mark.long
def test_runs_signals_and_outcomes_differ_only_as_stated(on_celery):
    both = {
        name: (", ".join(on_celery[name]), ", ".join(on_buquet(*case)))
        for name, case in CASES.items()
    }

    assert {name: each for name, each in both.items() if each[0] != each[1]} == DIFFERENCES
    assert both["self.retry"][1] == "run, retry, " * 3 + "run, failed, FAILURE"


Q2_SITE = """
INSTALLED_APPS = ["buquet.contrib.django", "shop"]
TASKS["default"]["OPTIONS"] |= {"path": "queue.db", "timeout_seconds": 0.1}
"""

STUCK_TASK = """
from buquet.contrib.django import tasks

@tasks.task
def stuck():
    sum(range(10**15))  # C code, which only a kill can stop
"""


@pytest.mark.long
def test_settings_for_django_q2_kill_a_stuck_task_and_retry_it_later(tmp_path):
    (settings,) = python_under(ROOT / "docs/migrating.md", "Coming from django-q2")
    (tmp_path / "settings.py").write_text(settings + Q2_SITE)
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "tasks.py").write_text(STUCK_TASK)

    for command in ("submit --type shop.tasks.stuck", "worker --threads 4 --burst"):
        subprocess.run(
            [sys.executable, "-m", "django", "buquet", *command.split()],
            cwd=tmp_path,
            env=os.environ | {"DJANGO_SETTINGS_MODULE": "settings"},
            check=False,  # a burst that leaves a retry has its own exit code
            timeout=60,
        )

    with connect(path=tmp_path / "queue.db") as queue:
        (task,) = queue.list()
    assert (task.status, task.retry_count, task.max_retries) == ("pending", 1, 2)
    assert task.last_error.startswith("timeout")
    assert task.available_at - task.updated_at == timedelta(seconds=120)
