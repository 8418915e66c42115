"""Every process of a Django or Flask site has the same store, defaults and handlers."""

import json
import os
import subprocess
import sys
from datetime import timedelta

import pytest

from buquet import connect

pytestmark = pytest.mark.long

DEFAULTS = "max_retries=5, ttl_seconds=3600, retry_on=KeyError"

LIBRARY = """
from buquet import Registry

def registry(name):
    made = Registry(max_retries=7, queue_name=name)
    made.on_startup(lambda: started.append(name))
    return made

started = []
mail, video = registry("mail"), registry("video")
video.task("video")(lambda: None)

def describe(context):
    from buquet.store.names import url_of

    child = context.queue.submit("in_view", {}, delay=3600)
    known = [name for name in ("in_view", "in_tags") if name in context.queue.intake.handlers]
    return [url_of(mail.queue.store), child.max_retries, known, started]

@mail.task("in_thread")
def in_thread(context):
    return describe(context)

@mail.task("in_child", isolate=True)
def in_child(context):
    return describe(context)
"""

VIEWS = """
from shop.tasks import tasks

@tasks.task("in_view")
def in_view():
    raise ValueError

@tasks.on_expired
def tell(task):
    print("too late:", task.id)

@tasks.on_cancelled
def tell_of_cancel(task):
    print("unwanted:", task.id)

urlpatterns = []
"""

INCLUDES = """
from library import mail, video
tasks.include(mail)
tasks.include(video)
"""

TAGS = """
from shop.tasks import tasks
tasks.task("in_tags")(lambda: None)
"""

DJANGO = {
    "manage.py": "from django.core.management import execute_from_command_line as run\nrun()",
    "settings.py": f"""
from pathlib import Path
BASE_DIR = Path(__file__).parent
INSTALLED_APPS = ["buquet.contrib.django", "shop"]
ROOT_URLCONF = "shop.views"
TEMPLATES = [{{"BACKEND": "django.template.backends.django.DjangoTemplates"}}]
OPTIONS = dict(path=BASE_DIR / "own.db", {DEFAULTS})
BACKEND = "buquet.contrib.django.backend.BuquetBackend"
TASKS = {{"default": {{"BACKEND": BACKEND, "OPTIONS": OPTIONS}}}}
""",
    "shop/tasks.py": "from buquet.contrib.django import tasks" + INCLUDES,
}


FLASK = {
    "manage.py": """
from flask import Flask
from flask.cli import FlaskGroup

def create_app():
    from shop import tasks, views
    from shop.templatetags import tags

    app = Flask("shop")
    app.config["BUQUET_PATH"] = "own.db"
    tasks.tasks.init_app(app)
    return app

if __name__ == "__main__":
    FlaskGroup(create_app=create_app)()
""",
    "shop/tasks.py": f"from buquet.contrib.flask import Buquet\ntasks = Buquet({DEFAULTS})"
    + INCLUDES,
}


@pytest.fixture
def manage(request, tmp_path):
    """Write a site, and return a function that runs its `manage.py`."""
    shared = {"library.py": LIBRARY, "shop/views.py": VIEWS, "shop/templatetags/tags.py": TAGS}
    packages = dict.fromkeys(["shop/__init__.py", "shop/templatetags/__init__.py"], "")
    (tmp_path / "shop/templatetags").mkdir(parents=True)
    for name, source in (shared | packages | request.param).items():
        (tmp_path / name).write_text(source)
    environment = {name: value for name, value in os.environ.items() if name != "BUQUET_URL"} | {
        "DJANGO_SETTINGS_MODULE": "settings",
        "PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path]),
    }

    def run(*arguments, code=0):
        done = subprocess.run(
            [sys.executable, "manage.py", *arguments],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
            timeout=240,
        )
        assert done.returncode == code, done.stderr
        return done.stdout + done.stderr

    return run


@pytest.mark.parametrize("manage", [DJANGO, FLASK], ids=["django", "flask"], indirect=True)
def test_workers_children_sweeps_and_commands_see_the_same_site(manage, tmp_path):
    types = ["in_view", "in_thread", "in_child"]
    lines = [json.dumps({"type": name, "input": {}}) for name in types]
    (tmp_path / "tasks.jsonl").write_text("\n".join(lines))
    manage("buquet", "submit-many", "tasks.jsonl")
    seen = [f"sqlite:///{tmp_path / 'own.db'}", 5, ["in_view", "in_tags"], ["mail"]]

    with connect(path=tmp_path / "own.db") as queue:
        tasks = sorted(queue.list(), key=lambda task: types.index(task.task_type))
        assert [task.max_retries for task in tasks] == [5, 7, 7]
        assert tasks[0].expires_at - tasks[0].available_at == timedelta(hours=1)

        for flags in ([], ["--processes=2"]):
            manage("buquet", "worker", "--burst", "--queue-name=default,mail", *flags)
            failed, *others = (queue.get(task.id) for task in tasks)
            assert (failed.status, failed.attempt) == ("failed", 1)
            assert [task.output for task in others] == [seen, seen]
            tasks = [queue.submit(name, {}) for name in types]

        late = queue.submit("in_view", {}, ttl_seconds=0)
        assert f"too late: {late.id}" in manage("buquet", "sweep")
        unwanted = queue.submit("in_view", {})
        assert manage("buquet", "cancel", unwanted.id).count(f"unwanted: {unwanted.id}") == 1
    assert [path.name for path in tmp_path.glob("*.db")] == ["own.db"]


@pytest.mark.parametrize("manage", [DJANGO], ids=["django"], indirect=True)
def test_command_with_skip_checks_calls_hook_for_cancelled_runs(manage, tmp_path):
    with connect(path=tmp_path / "own.db") as queue:
        soon = queue.now() + timedelta(minutes=2)
        queue.schedules.save("daily", "in_view", {}, every=86400, starts_at=soon)
        [run] = queue.list()

    output = manage("buquet_schedule", "disable", "daily", "--skip-checks")

    assert output.count(f"unwanted: {run.id}") == 1


URL = "__import__('os').environ.get('BUQUET_URL', 'sqlite:///own.db')"
DJANGO_WITH_DEFAULT = DJANGO | {
    "settings.py": DJANGO["settings.py"].replace('path=BASE_DIR / "own.db"', f"url={URL}")
}
FLASK_WITH_DEFAULT = FLASK | {
    "manage.py": FLASK["manage.py"].replace('PATH"] = "own.db"', f'URL"] = {URL}')
}


@pytest.mark.parametrize(
    ("manage", "command"),
    [
        (DJANGO_WITH_DEFAULT, "buquet worker"),
        (DJANGO_WITH_DEFAULT, "buquet_worker"),
        (FLASK_WITH_DEFAULT, "buquet worker"),
    ],
    ids=["django", "django-alias", "flask"],
    indirect=["manage"],
)
def test_settings_that_read_the_environment_name_one_store_everywhere(manage, command, tmp_path):
    (tmp_path / "buquet.toml").write_text('url = "sqlite:///other.db"')
    with (tmp_path / "shop/tasks.py").open("a") as module:
        module.write("import buquet\ntasks.task('bare')(lambda: buquet.connect().store.path.name)")
        pause = [sys.executable, "-m", "buquet", "pause", "reports"]
        module.write(
            f"\nimport subprocess\ntasks.task('command')(lambda: subprocess.call({pause}))"
        )
    with connect(path=tmp_path / "own.db") as queue:
        queue.submit("command", {})
        isolated = queue.submit("in_child", {})
        bare = queue.submit("bare", {})

        manage(*command.split(), "--burst", "--processes=1")

        assert queue.get(isolated.id).status == "completed"
        assert queue.get(bare.id).output == "own.db"
        assert list(queue.paused()) == ["reports"]
    assert [path.name for path in tmp_path.glob("*.db")] == ["own.db"]


DJANGO_WITHOUT_LOCATION = DJANGO | {
    "settings.py": DJANGO["settings.py"].replace('path=BASE_DIR / "own.db", ', "") + "DEBUG = True"
}


@pytest.mark.parametrize(
    ("manage", "file"),
    [(DJANGO_WITHOUT_LOCATION, "queue.db"), (FLASK, "own.db")],
    ids=["django", "flask"],
    indirect=["manage"],
)
def test_a_handler_finds_the_store_in_the_environment(manage, file, tmp_path):
    with (tmp_path / "shop/tasks.py").open("a") as module:
        module.write("import os\ntasks.task('url')(lambda: os.environ.get('BUQUET_URL'))")
    with connect(path=tmp_path / file) as queue:
        task = queue.submit("url", {})

        manage("buquet", "worker", "--burst")

        assert queue.get(task.id).output == f"sqlite:///{tmp_path / file}"


@pytest.mark.parametrize("manage", [DJANGO], ids=["django"], indirect=True)
def test_a_command_names_the_first_error_of_a_module_that_it_imports_twice(manage, tmp_path):
    with (tmp_path / "shop/tasks.py").open("a") as module:
        module.write("tasks.task('first')(lambda: None)\nimport missing_module")

    assert "No module named 'missing_module'" in manage("buquet", "list", "--skip-checks", code=1)


FLASK_COMMAND = """
import click
from flask import Flask, current_app
from flask.cli import FlaskGroup, ScriptInfo
from buquet.contrib.flask import Buquet

tasks = Buquet()

@tasks.task("in_thread")
def in_thread():
    return current_app.config["NAME"]

@tasks.task("in_child", isolate=True)
def in_child():
    return in_thread()

def create_app():
    context = click.get_current_context(silent=True)
    app = Flask("shop")
    app.config.update(BUQUET_PATH="own.db", NAME=context.obj.config if context else "default")
    tasks.init_app(app)
    return app

def set_config(context, _, value):
    print("The option is parsed.")
    context.ensure_object(ScriptInfo).config = value

option = click.Option(["-c", "--config"], callback=set_config, expose_value=False)

if __name__ == "__main__":
    FlaskGroup(create_app=create_app, params=[option])()
"""


@pytest.mark.parametrize(
    ("manage", "config"),
    [
        ({"manage.py": FLASK_COMMAND}, "live"),
        ({"manage.py": FLASK_COMMAND.replace("= value", "= object()")}, "default"),
    ],
    indirect=["manage"],
)
def test_children_get_the_options_of_a_flask_sites_command_or_warn(manage, tmp_path, config):
    with connect(path=tmp_path / "own.db") as queue:
        tasks = [queue.submit(name, {}) for name in ("in_thread", "in_child")]

        log = manage("-c", "live", "buquet", "worker", "--burst", "--processes=1", "--threads=1")

        assert [queue.get(task.id).output for task in tasks] == [config, config]
    assert log.count("The option is parsed.") == 1
    assert ("options (--config)" in log) == (config == "default")
