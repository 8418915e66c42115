"""Schedules that a view saves get their function's options, even if it wasn't imported yet."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from django.tasks import task
from django.test import override_settings

from buquet import Queue
from buquet.contrib.django import get_queue
from tests.contrib.django.project.settings import BACKEND
from tests.contrib.django.project.shop.tasks import add, thumbnail

SETTINGS = 'INSTALLED_APPS = ["buquet.contrib.django", "shop"]'

TASKS = """
from buquet.contrib.django import tasks

@tasks.task(ttl=600, max_retries=9)
def sync(account): ...
"""

VIEW = """
import django

django.setup()  # as under gunicorn, which runs no system checks
from buquet.contrib.django import get_queue

saved = get_queue().schedules.save("sync-7", "shop.tasks.sync", {"account": 7}, every=3600)
print(saved.ttl_seconds, saved.max_retries)
"""


def run_view(site: Path, tasks_module: str) -> subprocess.CompletedProcess[str]:
    (site / "settings.py").write_text(SETTINGS)
    (site / "shop").mkdir()
    (site / "shop" / "tasks.py").write_text(tasks_module)
    return subprocess.run(
        [sys.executable, "-c", VIEW],
        cwd=site,
        env=os.environ | {"DJANGO_SETTINGS_MODULE": "settings", "BUQUET_URL": "memory:"},
        capture_output=True,
        text=True,
        check=True,
    )


@pytest.fixture
def queue() -> Iterator[Queue]:
    options = {"url": "memory:", "ttl": 50, "max_retries": 8}
    with override_settings(TASKS={"default": {"BACKEND": BACKEND, "OPTIONS": options}}):
        yield get_queue()


@pytest.mark.long
def test_type_that_is_not_imported_yet_is_looked_up(tmp_path: Path) -> None:
    done = run_view(tmp_path, TASKS)

    assert (done.stdout, done.stderr) == ("600.0 9\n", "")


@pytest.mark.long
def test_schedule_is_saved_with_a_warning_if_tasks_cannot_be_imported(tmp_path: Path) -> None:
    done = run_view(tmp_path, "import installed_only_on_workers")

    assert done.stdout == "None 3\n"
    assert "installed_only_on_workers" in done.stderr
    assert "Schedule sync-7 was saved without the options of shop.tasks.sync" in done.stderr


def test_only_an_unknown_type_gets_a_warning(
    queue: Queue, caplog: pytest.LogCaptureFixture
) -> None:
    queue.schedules.save("known", thumbnail.task_type, {"image_id": 7}, every=3600)
    queue.schedules.save("django", *add.prepare(1, 2)[:2], every=3600)
    queue.schedules.save("typo", "shop.tasks.thumbnial", every=3600)

    (warning,) = caplog.messages
    assert "Schedule typo was saved without the options of shop.tasks.thumbnial" in warning


def test_prepared_calls_get_the_defaults_of_the_site(queue: Queue) -> None:
    own = queue.schedules.save("own", thumbnail.prepare(7), every=3600)
    django = queue.schedules.save("django", add.using(priority=4).prepare(1, 2), every=3600)

    assert (own.ttl_seconds, own.max_retries) == (50, 1)
    assert (django.ttl_seconds, django.max_retries, django.priority) == (50, 8, 4)
    assert django.task_name == add.module_path


def test_arguments_of_a_prepared_django_task_are_checked(queue: Queue) -> None:
    with pytest.raises(TypeError, match="two"):
        queue.schedules.save("sum", add.prepare(1), every=3600)

    assert list(queue.schedules) == []


@task
def total(*numbers: int) -> int:
    return sum(numbers)


def test_prepared_django_task_may_take_any_number_of_arguments(queue: Queue) -> None:
    queue.schedules.save("sum", total.prepare(1, 2), every=3600)

    assert [schedule.input["args"] for schedule in queue.schedules] == [[1, 2]]


APP_CONFIG = """
from django.apps import AppConfig
from buquet.contrib.django import get_queue

{early}

class Shop(AppConfig):
    name = "shop"

    def ready(self):
        @get_queue().middleware
        def trace(submission):
            yield

        from shop.tasks import sync

        print(get_queue().schedules.save("in ready", sync.task_type, {{}}, every=60).ttl_seconds)
"""

USE_QUEUE = """
import django

django.setup()
from buquet.contrib.django import get_queue
from shop.tasks import sync

print(get_queue().schedules.save("by name", "shop.tasks.sync", {}, every=60).ttl_seconds)
print(get_queue().get(sync.submit(7).id).status)
get_queue().cancel(sync.using(delay=60).submit(7).id)
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("apps", "early"),
    [
        (["buquet.contrib.django", "shop"], ""),
        (["shop", "buquet.contrib.django"], ""),
        (["shop", "buquet.contrib.django"], "get_queue()"),
    ],
    ids=["first", "last", "last, and opened on import"],
)
def test_queue_that_an_app_opens_early_is_set_up(tmp_path: Path, apps: list[str], early: str):
    backends = {"default": {"BACKEND": BACKEND, "OPTIONS": {"url": "memory:", "immediate": True}}}
    hook = "\n@tasks.on_cancelled\ndef note(task): print('hook')\n"
    (tmp_path / "settings.py").write_text(f"INSTALLED_APPS = {apps}\nTASKS = {backends}")
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "apps.py").write_text(APP_CONFIG.format(early=early))
    (tmp_path / "shop" / "tasks.py").write_text(TASKS + hook)

    printed = subprocess.check_output(
        [sys.executable, "-c", USE_QUEUE],
        cwd=tmp_path,
        env=os.environ | {"DJANGO_SETTINGS_MODULE": "settings"},
        text=True,
    )

    assert printed.split() == ["600.0", "600.0", "completed", "hook"]
