"""A child finds its handlers however the worker was started, or the worker refuses to start."""

import json
import os
from contextlib import nullcontext
from pathlib import Path

import pytest

from buquet import ConfigurationError, Queue, Worker, connect
from buquet.store.s3 import S3Store
from tests.support.helpers import at_work, wait_until
from tests.support.processes import end, worker_process
from tests.worker.isolation import app
from tests.worker.isolation.scripts import python

pytestmark = pytest.mark.long

SCRIPT = """
from buquet import Registry, Worker, connect

tasks = Registry()

class Hopeless(Exception):
    pass

@tasks.task(isolate=True, give_up_on=Hopeless)
def job():
    print("in", __name__)
    raise Hopeless

if __name__ == "__main__":
    worker = Worker(connect(), tasks)
    job.submit()
    worker.run(burst=True)
"""


@pytest.mark.parametrize(
    "command", ["shop/jobs.py", pytest.param("-m shop.jobs", marks=pytest.mark.long)]
)
def test_child_finds_handlers_of_a_script(queue: Queue, tmp_path: Path, command: str) -> None:
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/jobs.py").write_text(SCRIPT)
    assert "in __mp_main__" in python(tmp_path, command)
    (task,) = queue.list()
    assert (task.status, task.attempt) == ("failed", 1)
    assert task.last_traceback.endswith("\n__main__.Hopeless")


def test_a_script_without_a_main_block_is_not_run_twice(queue: Queue, tmp_path: Path) -> None:
    (tmp_path / "jobs.py").write_text(SCRIPT.replace('__name__ == "__main__"', "True"))
    assert "can't import the handler __main__.job" in python(tmp_path, "jobs.py", code=1)
    assert [(each.status, each.attempt) for each in queue.list()] == [("pending", 0)]


def test_a_supervised_child_logs_like_its_worker(queue: Queue) -> None:
    task = app.pid.submit()
    options = ("--burst", "--processes", "1", "--log-format", "json")
    with worker_process(dict(os.environ), "tests.worker.isolation.app:worker", *options) as process:
        lines = list(map(json.loads, end(process).splitlines()))
    (line,) = (each for each in lines if each["logger"] == "shop")
    (serving,) = (each for each in lines if each["message"].startswith("Serving"))
    assert (line["task_id"], line["order"]) == (task.id, 7)
    assert line["pid"] == queue.get(task.id).result() != serving["pid"]


def test_a_child_connects_with_the_same_options(
    moto_store: S3Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    meta = moto_store.client.meta
    # A child that lost the option must fail this test without leaving the machine.
    monkeypatch.setenv("AWS_ENDPOINT_URL", meta.endpoint_url.replace("127.0.0.1", "localhost"))
    options = {"endpoint_url": meta.endpoint_url, "region_name": meta.region_name}
    with connect(bucket=moto_store.bucket, prefix=moto_store.prefix, **options) as queue:
        worker = Worker(queue)
        worker.task("endpoint", isolate=True)(app.endpoint)
        worker.task("checked", isolate=True, output_schema=int)(app.endpoint)
        task, checked = queue.submit("endpoint"), queue.submit("checked")
        worker.run(burst=True)
        assert queue.get(task.id).result() == meta.endpoint_url
        assert queue.get(checked.id).status == "failed"


def test_a_local_function_is_refused(queue: Queue, worker: Worker) -> None:
    worker.task("local", isolate=True)(lambda _: None)
    with pytest.raises(ConfigurationError, match=r"can't import the handler .*<lambda>"):
        worker.run(burst=True)
    assert not queue.workers()


def test_local_middleware_is_refused(worker: Worker) -> None:
    worker.middleware(lambda _: nullcontext())
    with pytest.raises(ConfigurationError, match="can't import the middleware"):
        worker.run(burst=True)


def test_a_queue_in_memory_is_refused() -> None:
    with pytest.raises(ConfigurationError, match="in memory"):
        Worker(connect("memory:"), app.tasks).run(burst=True)


def test_a_task_waits_while_no_child_can_start(
    queue: Queue, worker: Worker, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    with at_work(worker):
        queue.wait(app.pid.submit().id, timeout=30)
        monkeypatch.setenv("BUQUET_URL", f"sqlite:///{tmp_path}/other.db")
        queue.wait(app.misbehave.submit("get killed").id, timeout=30)
        task = app.pid.submit()
        wait_until(lambda: queue.get(task.id).last_error)
    task = queue.get(task.id)
    assert (task.status, task.attempt) == ("pending", 0)
    assert "other.db, but its worker to" in task.last_error


FLASK_APP = """
import os

from flask import Flask, current_app

from buquet.contrib.flask import Buquet

app = Flask("shop")
buquet = Buquet(app)

@buquet.task("job", isolate=True)
def job():
    follow.submit()
    return [current_app.name, os.getpgrp() == os.getpid()]

@buquet.task("follow")
def follow():
    pass

if __name__ == "__main__":
    buquet.worker(app).run(burst=True)
"""


@pytest.mark.parametrize("command", ["shop.py", "-m flask --app shop buquet worker --burst"])
def test_child_finds_handlers_of_a_flask_app(queue: Queue, tmp_path: Path, command: str) -> None:
    (tmp_path / "shop.py").write_text(FLASK_APP)
    task = queue.submit("job")
    python(tmp_path, command)
    assert queue.get(task.id).result() == ["shop", True]
    assert [each.status for each in queue.list(task_type="follow")] == ["completed"]


DJANGO_SITE = {
    "settings.py": """
INSTALLED_APPS = ["buquet.contrib.django", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}}
TASKS = {"default": {"BACKEND": "buquet.contrib.django.backend.BuquetBackend"}}
LANGUAGE_CODE = "de"
""",
    "shop/tasks.py": """
import os

from django.db import connection
from django.utils import translation

from buquet.contrib.django import tasks

from django.tasks import task

@tasks.task("job", isolate=True)
def job():
    translation.activate("fr")
    follow.enqueue()
    return os.getpid()

@tasks.options(isolate=True)
@task
def follow():
    connection.ensure_connection()
    return [os.getpid(), translation.get_language(), os.getpgrp() == os.getpid()]
""",
    "work.py": """
import django
from django.core.management import call_command

django.setup()
call_command("buquet_worker", burst=True, threads=1)
""",
}


@pytest.mark.parametrize(
    "command",
    [
        "work.py",
        "-m django buquet_worker --burst --threads 1",
        "-m django buquet worker --burst --threads 1 --processes 1",
    ],
)
def test_child_finds_handlers_of_a_django_site(
    queue: Queue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    (tmp_path / "shop").mkdir()
    for name, text in DJANGO_SITE.items():
        (tmp_path / name).write_text(text)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    task = queue.submit("job")
    python(tmp_path, command)
    (follower,) = queue.list(task_type="django:default")
    assert follower.result() == [queue.get(task.id).result(), "de", True]


def test_a_django_function_gives_up_on_a_class_made_at_run_time(
    queue: Queue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "shop").mkdir()
    for name, text in DJANGO_SITE.items():
        changed = text.replace("connection.ensure_connection()", "raise GONE").replace(
            "@tasks.options(",
            "GONE = type('Gone', (Exception,), {})\n@tasks.options(give_up_on=GONE, ",
        )
        (tmp_path / name).write_text(changed)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    queue.submit("job")
    python(tmp_path, "work.py")
    (follower,) = queue.list(task_type="django:default")
    assert (follower.status, follower.attempt) == ("failed", 1)
    assert follower.last_error.startswith("Gone")
