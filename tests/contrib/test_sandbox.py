"""A site's own tests reach neither its real queue nor each other, under any runner."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from buquet import connect
from tests.docs.reading import ROOT

pytestmark = pytest.mark.long

SETTINGS = """
from tests.contrib.django.project.settings import *

BASE_DIR = Path(__file__).parent
TASKS = {"default": {"BACKEND": BACKEND, "OPTIONS": {"path": BASE_DIR / "real.db"}}}
"""

APPS = """
from concurrent.futures import ThreadPoolExecutor
from unittest import TestCase

import django
from django.core import mail
from django.test import SimpleTestCase, override_settings
from flask import Flask

django.setup()

from buquet import connect
from buquet.contrib.django import get_queue, tasks
from django.tasks.backends.base import BaseTaskBackend
from buquet.contrib.django.worker import make_worker
from buquet.contrib.flask import Buquet
from settings import BACKEND
from tests.contrib.django.project.shop.tasks import add, order, thumbnail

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
"""

TESTS = """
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


class TestHooks(SimpleTestCase):
    def test_a_plain_test(self):
        import hooks  # as a view is imported: by the first test that needs it

        hooks.expired.clear()
        task = thumbnail.using(delay=60).submit(1)
        get_queue().mark_expired(task.id)
        assert (task.headers, len(hooks.expired)) == ({"stamps": "x"}, 1)
        hooks.cancelled.clear()
        get_queue().cancel(thumbnail.using(delay=60).submit(1).id)
        assert len(hooks.cancelled) == 1
        get_queue().middleware(hooks.stamp)
        assert thumbnail.submit(1).headers == {"stamps": "xx"}

    @override_settings(TASKS={"default": IMMEDIATE})
    def test_other_settings(self):
        self.test_a_plain_test()

    test_plain_again = test_a_plain_test

    def test_bind(self):
        tasks.bind(connect("memory:"))
        self.test_a_plain_test()


class TestFlask(TestCase):
    apps = [create_app(BUQUET_URL="memory:"), create_app(TESTING=True)]
    immediate = create_app(BUQUET_IMMEDIATE=True)

    def test_bind(self):
        from hooks import stamp

        queue = connect("memory:")
        with create_app().app_context():
            buquet.queue.middleware(stamp)
            buquet.bind(queue)
            assert queue.get(paint.submit().id).headers == {"stamps": "x"}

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
    TestHooks().test_a_plain_test()
"""

CASES = APPS + TESTS


HOOKS = """
from buquet.contrib.django import get_queue

expired = []
get_queue().on_expired(expired.append)
cancelled = []
get_queue().on_cancelled(cancelled.append)


@get_queue().middleware
def stamp(submission):
    submission.headers["stamps"] = submission.headers.get("stamps", "") + "x"
    yield
"""


def python(site: Path, *arguments: str, settings: str = "", cases: str = CASES) -> str:
    (site / "settings.py").write_text(SETTINGS + settings)
    (site / "test_cases.py").write_text(cases)
    (site / "hooks.py").write_text(HOOKS)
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
        pytest.param("pytest -p buquet.testing.plugin", " 16 passed", marks=pytest.mark.long),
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
def test_real_queue_is_used_outside_tests_on_request_or_with_real_db(
    tmp_path: Path, arguments: list[str], settings: str
) -> None:
    output = python(tmp_path, *arguments, settings=settings)

    with connect(path=tmp_path / "real.db") as queue:
        assert [task.input["args"] for task in queue.list()] == [[0, 0]], output


SERVER = """
import doctest
import sys
import pytest
from test_cases import *

def view():
    with create_app().app_context():
        return [paint.submit(), add.enqueue(1, 2), thumbnail.submit(1)]

del sys._current_frames
print(len(view() + ThreadPoolExecutor().submit(view).result()), "submits")
"""


def test_outside_of_tests_no_submit_reads_the_frames_of_other_threads(tmp_path: Path) -> None:
    assert python(tmp_path, "-c", SERVER, cases=APPS) == "6 submits\n"


# The test is a function: a `TestCase` would reveal the test run under every runner.
IN_A_THREAD = """
import unittest
from concurrent.futures import ThreadPoolExecutor

import django

django.setup()

from tests.contrib.django.project.shop.tasks import thumbnail


def test():
    with ThreadPoolExecutor() as pool:
        pool.submit(thumbnail.submit, 1).result()
    print("Submitted:", thumbnail.submit(1).status)


def load_tests(*_):
    return unittest.TestSuite([unittest.FunctionTestCase(test)])
"""

MANAGE = "from django.core.management import execute_from_command_line as run; run(['', 'test'])"
RUNNERS = {
    "gevent": f"from gevent import monkey; monkey.patch_all(); {MANAGE}",
    "eventlet": f"import eventlet; eventlet.monkey_patch(); {MANAGE}",
    "unittest": "import unittest; unittest.main('test_cases')",
    "nose2": "import nose2; nose2.main(module='test_cases')",
    "pytest without the plugin": "import pytest; pytest.main(['-s'])",
    "a custom runner": (
        "import test_cases, unittest\n"
        "class Test(unittest.TestCase): test = staticmethod(test_cases.test)\n"
        "unittest.TestSuite([Test('test')]).run(unittest.TestResult())"
    ),
    "another runner in Django's environment": (
        "import django.test.utils, test_cases; "
        "django.test.utils.setup_test_environment(); "
        "test_cases.load_tests().debug()"
    ),
}


@pytest.mark.parametrize("runner", RUNNERS)
def test_the_first_submit_of_a_test_may_come_from_a_thread(tmp_path: Path, runner: str) -> None:
    settings = "BUQUET_REAL_QUEUE_IN_TESTS = False"
    output = python(tmp_path, "-c", RUNNERS[runner], settings=settings, cases=IN_A_THREAD)

    assert "Submitted: pending" in output, output
    assert list(tmp_path.glob("*.db")) == []


PROCESSES = """
from django.core.management import CommandError, call_command
from django.test import SimpleTestCase, override_settings
from flask import Flask

from buquet.contrib.flask import Buquet
from settings import BACKEND

app = Flask("shop")
app.config["BUQUET_PATH"] = "real.db"
Buquet(app).task("paint")(lambda: None)


class Test(SimpleTestCase):
    def test_in_memory(self):
        with self.assertRaises(CommandError):
            call_command("buquet", "worker", "--burst", "--processes=1")

    @override_settings(TASKS={"default": {"BACKEND": BACKEND, "OPTIONS": {"path": "other.db"}}})
    def test_another_store(self):
        with self.assertRaises(SystemExit) as end:
            call_command("buquet_worker", burst=True, processes=1)
        assert end.exception.code

    def test_flask(self):
        app.testing = True
        command = ["buquet", "worker", "--burst", "--processes=1"]
        assert app.test_cli_runner().invoke(args=command).exit_code
"""


def test_worker_processes_refuse_another_store_than_that_of_the_test(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLASK_APP", "test_cases:app")
    output = python(tmp_path, "-m", "django", "test", cases=PROCESSES)

    assert "\nOK\n" in output, output
    assert output.count("The test uses") == 3, output
    assert not (tmp_path / "real.db").exists()


BUSY_MAIN_THREAD = """
import unittest
from concurrent.futures import ThreadPoolExecutor

from buquet.client.sandbox import is_test_run


def count_misses():
    return sum(not is_test_run() for _ in range(500))


class Test(unittest.TestCase):
    def test(self):
        misses = ThreadPoolExecutor().submit(count_misses)
        while not misses.done():
            sum(number for number in range(100))
        assert misses.result() == 0
"""


@pytest.mark.free_threaded
def test_threads_recognize_a_test_run_while_the_main_thread_runs_generators(tmp_path: Path) -> None:
    output = python(tmp_path, "-m", "unittest", cases=BUSY_MAIN_THREAD)

    assert "Ran 1 test" in output, output
    assert "\nOK\n" in output, output
