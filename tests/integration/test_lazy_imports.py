"""A starting worker runs the lazy imports of its app and of buquet, but not those of libraries."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from buquet import connect

MODES = ["normal", "all"]

JOBS = """
from datetime import UTC, datetime
from {home} import tasks

@tasks.task("in_thread")
def in_thread():
    return "done"

@tasks.task("in_child", isolate=True)
def in_child():
    return "done"

@tasks.periodic("@yearly", name="yearly", starts_at=datetime(2100, 1, 1, tzinfo=UTC))
def yearly(): ...
"""

PLAIN = {
    "shop/__init__.py": "",
    "shop/app.py": """
from buquet import Registry, Worker, connect
lazy from shop import jobs

tasks = Registry()
worker = Worker(connect(), tasks)
""",
    "shop/jobs/__init__.py": "lazy from . import mail",
    "shop/jobs/mail.py": JOBS.format(home="shop.app"),
    "run.py": "from shop.app import worker\nif __name__ == '__main__': worker.run(burst=True)",
}

DJANGO = {
    "manage.py": """
import os
os.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
from django.core.management import execute_from_command_line
execute_from_command_line()
""",
    "mysite/__init__.py": "",
    "mysite/settings.py": """
INSTALLED_APPS = ["shop", "buquet.contrib.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
""",
    "shop/__init__.py": "",
    "shop/tasks/__init__.py": "lazy import shop.tasks.mail",
    "shop/tasks/mail.py": JOBS.format(home="buquet.contrib.django"),
}

FLASK = {
    "shop/__init__.py": """
from flask import Flask
from buquet.contrib.flask import Buquet
lazy import shop.mail

app = Flask(__name__)
app.config.from_prefixed_env()
tasks = Buquet(app)
""",
    "shop/mail.py": JOBS.format(home="shop"),
}

CELERY = {
    "shop/__init__.py": "",
    "shop/app.py": """
from buquet.contrib.celery import Celery
lazy import shop.mail

app = Celery("shop")
""",
    "shop/mail.py": """
from celery import shared_task

@shared_task(name="greet")
def greet():
    return "done"
""",
}

BUQUET_WORKER = "-m buquet worker shop.app:worker --burst"
DJANGO_WORKER = "manage.py buquet worker --burst"
FLASK_WORKER = "-m flask --app shop buquet worker --burst"
CELERY_WORKER = "-m buquet worker shop.app:app.worker --burst"


@pytest.fixture
def queue(url):
    with connect(url) as queue:
        yield queue


@pytest.fixture
def python(tmp_path, url):
    """Return a function that writes files, runs Python beside them, and returns its output."""

    def run(files, arguments, *, mode="normal", code=0):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        ours = {"BUQUET_URL": url, "FLASK_BUQUET_URL": url, "PYTHON_LAZY_IMPORTS": mode}
        env = os.environ | ours | {"PYTHONPATH": str(tmp_path / "site-packages")}
        del env["DJANGO_SETTINGS_MODULE"]
        command = [sys.executable, *arguments.split()]
        done = subprocess.run(
            command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False
        )
        assert done.returncode == code, done.stderr
        return done.stdout + done.stderr

    return run


def installed(files):
    return {f"site-packages/{name}" if "/" in name else name: it for name, it in files.items()}


@pytest.mark.each_value_once
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("place", [dict, installed], ids=["checkout", "installed"])
@pytest.mark.parametrize(
    ("files", "command"),
    [(PLAIN, "run.py"), (PLAIN, BUQUET_WORKER), (DJANGO, DJANGO_WORKER), (FLASK, FLASK_WORKER)],
    ids=["script", "command", "django", "flask"],
)
def test_tasks_and_schedules_in_a_lazily_imported_module_are_declared(
    python, queue, files, command, place, mode
):
    tasks = [queue.submit(name, {}) for name in ("in_thread", "in_child")]

    python(place(files), command, mode=mode)

    assert [queue.get(task.id).output for task in tasks] == ["done", "done"]
    assert [each.name for each in queue.schedules] == ["yearly"]


def test_schedule_sync_sees_a_lazily_imported_module(python, queue):
    python(PLAIN, "-m buquet schedule sync shop.app:worker")

    assert [each.name for each in queue.schedules] == ["yearly"]


def test_worker_that_starts_during_an_import_does_not_wait_for_that_module(python, queue):
    task = queue.submit("in_thread", {})
    start = f"worker.start()\nworker.queue.wait({task.id!r}, timeout=60)\nworker.stop(wait=True)"
    files = PLAIN | {"shop/app.py": PLAIN["shop/app.py"] + start, "run.py": "import shop.app"}
    files["shop/jobs/mail.py"] = files["shop/jobs/mail.py"].replace(", isolate=True", "")

    python(files, "run.py")

    assert queue.get(task.id).output == "done"


@pytest.mark.parametrize("mode", MODES)
def test_celery_task_in_a_lazily_imported_module_runs(python, queue, mode):
    python(CELERY | {"send.py": "from shop.app import app\napp.send_task('greet')"}, "send.py")

    python({}, CELERY_WORKER, mode=mode)

    assert [task.output["result"] for task in queue.list()] == ["done"]


def test_celerys_own_worker_runs_a_chord_of_lazily_imported_tasks(tmp_path, python, url):
    files = {
        "jobs.py": "from celery import Celery\nlazy import more\napp = Celery(broker='filesystem://')",
        "more.py": "from jobs import app\n@app.task(name='add')\ndef add(parts): return sum(parts)",
        "send.py": "from celery import chord\nfrom more import add\n"
        "print(chord([add.s([1]), add.s([2])])(add.s()).get(timeout=120))",
    }
    ours = {"CELERY_LOADER": "buquet.contrib.celery:Loader", "PYTHON_LAZY_IMPORTS": "all"}
    python(files, "-V")
    env = os.environ | ours | {"BUQUET_URL": url}
    del env["DJANGO_SETTINGS_MODULE"]
    command = [Path(sys.executable).with_name("celery"), "-A", "jobs", "worker", "-c", "1"]

    with subprocess.Popen(command, cwd=tmp_path, env=env) as worker:
        try:
            printed = subprocess.check_output([sys.executable, "send.py"], cwd=tmp_path, env=env)
        finally:
            worker.terminate()

    assert printed == b"3\n"


def test_django_site_sends_calls_through_its_lazily_imported_celery_app(python, queue):
    files = DJANGO | {
        "mysite/__init__.py": "from .celery import app as celery_app",
        "mysite/celery.py": "from buquet.contrib.celery import Celery\n"
        "app = Celery('mysite', task_default_queue='mail')",
        # Without that app, Celery would send the call to its default broker.
        "send.py": "import os; os.environ['CELERY_BROKER_URL'] = 'memory://'\n"
        "os.environ['DJANGO_SETTINGS_MODULE'] = 'mysite.settings'\n"
        "import celery, django; django.setup(); print(celery.current_app.main)",
    }

    assert python(files, "send.py", mode="all") == "mysite\n"


@pytest.mark.parametrize(
    "library",
    [
        {"site-packages/charts/__init__.py": "", "site-packages/charts/gpu.py": "raise SystemExit"},
        {
            "charts/__init__.py": "",
            "charts/gpu.py": "raise SystemExit",
            "charts-1.0.dist-info/RECORD": "charts/__init__.py,,\ncharts/gpu.py,,\n",
        },
    ],
    ids=["in site-packages", "installed beside the app"],
)
def test_lazy_import_of_a_library_is_left_alone(python, queue, library):
    task = queue.submit("in_thread", {})

    python(PLAIN | library | {"shop/__init__.py": "lazy import charts.gpu"}, BUQUET_WORKER)

    assert queue.get(task.id).output == "done"


@pytest.mark.parametrize("name", ["pdf", "mistyped"])
def test_worker_reports_a_missing_optional_module_and_starts(python, queue, name):
    task = queue.submit("in_thread", {})
    optional = {"shop/__init__.py": f"lazy import shop.{name}", "shop/pdf.py": "import absent"}

    output = python(PLAIN | optional, BUQUET_WORKER)

    assert queue.get(task.id).output == "done"
    assert f"Could not import shop.{name}" in output


@pytest.mark.parametrize(
    ("files", "module", "command"),
    [(PLAIN, "shop/jobs/mail.py", BUQUET_WORKER), (DJANGO, "shop/tasks/mail.py", DJANGO_WORKER)],
    ids=["plain", "django"],
)
def test_worker_refuses_to_start_without_a_module_that_has_tasks(python, files, module, command):
    broken = {module: f"import absent\n{files[module]}"}

    assert "No module named 'absent'" in python(files | broken, command, code=2)


BUSY_TASK = """
import atexit, sys
from buquet import connect

def own_modules():
    return {name for name in sys.modules if name.partition(".")[0] == "buquet"}

@tasks.on_startup
def watch():
    before = own_modules()
    atexit.register(lambda: print("imported later:", sorted(own_modules() - before)))

@tasks.task("busy")
def busy(context):
    queue = context.queue
    later = in_thread.using(delay=600, unique=True).submit()
    queue.stats(), list(queue.list()), queue.cancel(later.id), queue.wait(later.id)
    queue.replay(later.id), queue.cancel_many("pending"), queue.prune(older_than=86400)
    queue.schedules.save("daily", "in_thread", {}, cron="0 0 29 2 *")
    queue.copy_to(connect("memory:"))
    queue.submit("in_thread", {}, ttl=0)
    from buquet.client import any_task
    any_task.resolve(queue.inspector, ["0" * 32], 100)
"""

WITH_SQLALCHEMY = """
from flask_sqlalchemy import SQLAlchemy
app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite://"
SQLAlchemy(app)
"""


@pytest.mark.parametrize(
    ("files", "module", "command", "mode"),
    [
        *((PLAIN, "shop/jobs/mail.py", "run.py", mode) for mode in MODES),
        *((PLAIN, "shop/jobs/mail.py", BUQUET_WORKER, mode) for mode in MODES),
        *((DJANGO, "shop/tasks/mail.py", DJANGO_WORKER, mode) for mode in MODES),
        (FLASK, "shop/mail.py", FLASK_WORKER, "all"),
        (
            FLASK | {"shop/__init__.py": FLASK["shop/__init__.py"] + WITH_SQLALCHEMY},
            "shop/mail.py",
            FLASK_WORKER,
            "normal",
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_running_worker_imports_nothing_more_of_buquet(python, queue, files, module, command, mode):
    task = queue.submit("busy", {})
    busy = {module: files[module].replace(", isolate=True", "") + BUSY_TASK}

    output = python(files | busy, command, mode=mode)

    assert queue.get(task.id).status == "completed", queue.get(task.id).last_error
    assert "imported later: []" in output
