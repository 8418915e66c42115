"""A site's own tests reach neither its real queue nor each other, under any runner."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from buquet import connect
from tests.docs.reading import ROOT

SETTINGS = """
from tests.contrib.django_site.settings import *

BASE_DIR = Path(__file__).parent
TASKS = {"default": {"BACKEND": BACKEND, "OPTIONS": {"path": BASE_DIR / "real.db"}}}
"""

CASES = """
from concurrent.futures import ThreadPoolExecutor
from unittest import TestCase

import django
from django.core import mail
from django.test import SimpleTestCase, override_settings
from flask import Flask

django.setup()

from buquet import connect
from buquet.contrib.django import get_queue, tasks
from buquet.contrib.django.compat import BaseTaskBackend
from buquet.contrib.django.worker import make_worker
from buquet.contrib.flask import Buquet
from settings import BACKEND
from tests.contrib.django_site.shop.tasks import add, order, thumbnail

IMMEDIATE = {"BACKEND": BACKEND, "OPTIONS": {"url": "memory:", "immediate": True}}
DJANGOS = {"BACKEND": BaseTaskBackend.__module__.replace("base", "immediate.ImmediateBackend")}

buquet = Buquet()


@tasks.task(rate="1/h")
def rare(): ...


@buquet.task(idempotency_key="once", rate="1/h")
def paint():
    return "blue"


def create_app(**later):
    app = Flask("shop")
    app.config["BUQUET_PATH"] = "real.db"
    buquet.init_app(app)
    app.config.update(later)
    return app


class TestUnchangedSettings(SimpleTestCase):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        add.enqueue(0, 0)
        cls.worker = make_worker()

    def test_bind(self):
        queue = connect("memory:")
        tasks.bind(queue)
        assert {add.enqueue(1, 2).id, thumbnail.submit(1).id} == {t.id for t in queue.list()}

    def test_once(self):
        with ThreadPoolExecutor() as pool:
            pool.submit(add.using(idempotency_key="once").enqueue, 1, 2).result()
        mail.outbox = []
        assert len(list(get_queue().list())) == 1
        assert self.worker.drain().done["completed"] == 1

    test_once_more = test_once

    @override_settings(TASKS={"default": DJANGOS})
    def test_the_immediate_backend_of_django(self):
        assert [thumbnail.submit(1).id] == [task.id for task in get_queue().list()]


@override_settings(TASKS={"default": IMMEDIATE})
class TestImmediate(SimpleTestCase):
    def test_once(self):
        assert not thumbnail.using(idempotency_key="once").submit(1).is_duplicate
        order.enqueue("bread")
        assert len(list(get_queue().list("pending"))) == 1
        assert rare.submit().status == "completed"
        get_queue().pause()
        assert add.enqueue(1, 2).status == "READY"

    test_once_more = test_once


class TestFlask(TestCase):
    apps = [create_app(BUQUET_URL="memory:"), create_app(TESTING=True)]
    immediate = create_app(BUQUET_IMMEDIATE=True)

    def test_bind(self):
        queue = connect("memory:")
        buquet.bind(queue)
        with create_app().app_context():
            assert queue.get(paint.submit().id)

    def test_once(self):
        for app in self.apps:
            with app.app_context():
                assert not paint.submit().is_duplicate
            assert buquet.worker(app).drain().done["completed"] == 1

    test_once_more = test_once

    def test_immediate(self):
        with self.immediate.app_context():
            assert paint.submit().result() == "blue"

    test_immediate_again = test_immediate


def test_the_fixture(buquet_queue):
    with create_app().app_context():
        ids = {paint.submit().id, add.enqueue(1, 2).id, thumbnail.submit(1).id}
    assert {task.id for task in buquet_queue.list()} == ids
"""


def python(site: Path, *arguments: str, settings: str = "") -> str:
    (site / "settings.py").write_text(SETTINGS + settings)
    (site / "test_cases.py").write_text(CASES)
    environment = {
        "DJANGO_SETTINGS_MODULE": "settings",
        "PYTHONPATH": os.pathsep.join([str(ROOT), *sys.path]),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=site,
        env=os.environ | environment,
        capture_output=True,
        text=True,
        check=False,
    )
    return done.stdout + done.stderr


@pytest.mark.parametrize(
    ("runner", "summary"),
    [
        ("django test", "\nOK\n"),
        pytest.param("pytest -p buquet.testing.plugin", " 12 passed", marks=pytest.mark.long),
        pytest.param("unittest", "\nOK\n", marks=pytest.mark.long),
        pytest.param("django test --parallel 2", "\nOK\n", marks=pytest.mark.long),
    ],
)
def test_each_test_has_an_empty_queue_in_memory(tmp_path: Path, runner: str, summary: str) -> None:
    settings = "" if runner.startswith("django") else "BUQUET_REAL_QUEUE_IN_TESTS = False"
    output = python(tmp_path, "-m", *runner.split(), settings=settings)

    assert summary in output, output
    assert "Ran 0" not in output
    assert list(tmp_path.glob("*.db")) == []


@pytest.mark.parametrize(
    ("arguments", "settings"),
    [
        (["-c", "from test_cases import *; mail.outbox = []; add.enqueue(0, 0)"], ""),
        pytest.param(
            ["-m", "django", "test", "test_cases.TestUnchangedSettings.test_bind"],
            "BUQUET_REAL_QUEUE_IN_TESTS = True",
            marks=pytest.mark.long,
        ),
        pytest.param(
            ["-m", "unittest", "test_cases.TestUnchangedSettings.test_bind"],
            "",
            marks=pytest.mark.long,
        ),
    ],
    ids=["outside of tests", "on request", "beside the real database"],
)
def test_the_real_queue_is_used(tmp_path: Path, arguments: list[str], settings: str) -> None:
    output = python(tmp_path, *arguments, settings=settings)

    with connect(path=tmp_path / "real.db") as queue:
        assert [task.input["args"] for task in queue.list()] == [[0, 0]], output
