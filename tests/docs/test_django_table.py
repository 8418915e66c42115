"""The recipe "Your own table of tasks" keeps each row right, on SQLite and with real processes."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from django.core.management import call_command

from tests.docs.reading import DJANGO_TABLE, ROOT

SETTINGS = """
INSTALLED_APPS += ["shop", "buquet.contrib.django"]
ALLOWED_HOSTS = ["testserver"]
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}
TASKS = {"default": {"BACKEND": "buquet.contrib.django.backend.BuquetBackend"}}
"""

HANDLERS = """
import os, signal
from django.tasks import task
from buquet import PermanentError

def act(how, context):
    assert Job.objects.get(pk=context.task.id).status == "running"
    if how == "fail":
        raise PermanentError("No.\\0")
    if how == "retry" and context.attempt == 1:
        raise ValueError("Not yet.")
    if how == "accept":
        context.queue.cancel(context.task.id)
        context.raise_if_cancelled()

@tasks.task("plain")
def plain(how, context):
    act(how, context)

@task(takes_context=True)
def native(context, how):
    act(how, context)

@get_queue().on_cancelled
def note_queue_hook(task):
    print("queue:", task.id, file=open("calls", "a"), flush=True)

@tasks.on_cancelled
def note_registry_hook(task):
    print("registry:", task.id, file=open("calls", "a"), flush=True)

def die(task):
    os.kill(os.getpid(), signal.SIGKILL)
"""

STEPS = Path(__file__).with_name("table_steps.py")


@pytest.mark.long
def test_each_row_is_right_however_its_task_ends(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    call_command("startproject", "mysite", ".")
    call_command("startapp", "shop")
    for code in (*DJANGO_TABLE, f"# mysite/settings.py{SETTINGS}", f"# shop/tasks.py{HANDLERS}"):
        with Path(code.split()[1]).open("a") as file:
            file.write(code)
    site = {"DJANGO_SETTINGS_MODULE": "mysite.settings", "PYTHONPATH": f".{os.pathsep}{ROOT}"}
    env = {name: value for name, value in os.environ.items() if name != "BUQUET_URL"} | site

    done = subprocess.run(
        [sys.executable, STEPS], env=env, capture_output=True, text=True, check=False, timeout=170
    )

    assert (done.returncode, done.stdout.splitlines()[-1:]) == (0, ["checked"]), done.stderr
    assert "The hook" not in done.stderr
