"""A site's commands suggest commands that use its settings, and give cron nothing to email."""

import os
import re
import shlex
import subprocess
import sys

import pytest
from django.conf import settings
from django.core.management import CommandError, call_command
from django.test import override_settings

from buquet import connect
from buquet.client import hints
from buquet.contrib.django import get_queue

SETTINGS = """
import logging

logging.basicConfig(level=logging.INFO)
INSTALLED_APPS = ["buquet.contrib.django"]
BACKEND = "buquet.contrib.django.backend.BuquetBackend"
TASKS = {{
    "default": {{"BACKEND": BACKEND, "OPTIONS": {{"url": "sqlite:///default.db"}}}},
    "far": {{"BACKEND": BACKEND, "OPTIONS": {{"url": {url!r}, "endpoint_url": {endpoint!r}}}}},
}}
"""

FLASK_APP = """
import logging

from flask import Flask
from buquet.contrib.flask import Buquet

logging.basicConfig(level=logging.INFO)
app = Flask("shop")
app.config.update(BUQUET_URL={url!r}, BUQUET_ENDPOINT_URL={endpoint!r})
tasks = Buquet()
tasks.init_app(app)
"""

MANAGE = "from django.core.management import execute_from_command_line as run\nrun()"


@pytest.mark.long
@pytest.mark.parametrize(
    "program",
    [
        "python manage.py buquet --settings mysite --backend far",
        "python -m flask --app shop buquet",
    ],
)
def test_the_suggested_sweep_expires_late_tasks_and_logs_nothing(program, tmp_path, moto):
    url = moto.url()
    for name, text in {"mysite.py": SETTINGS, "shop.py": FLASK_APP, "manage.py": MANAGE}.items():
        (tmp_path / name).write_text(text.format(url=url, endpoint=moto.endpoint))

    def stderr_of(command):
        _python, *arguments = shlex.split(command)
        return subprocess.run(
            [sys.executable, *arguments],
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])},
            capture_output=True,
            text=True,
            check=True,
        ).stderr

    with connect(url, endpoint_url=moto.endpoint) as queue:
        late = queue.submit("mail", expires_at=queue.now().replace(year=2020))

        [hint] = re.findall("`(.+)`", stderr_of(f"{program} list --status expired"))

        assert hint == f"{program} sweep"
        assert stderr_of(f"{hint} --quiet") == ""
        assert queue.get(late.id).status == "expired"


def test_all_hints_of_a_management_command_name_manage_py(capsys):
    with override_settings(TASKS=settings.TASKS):
        get_queue().submit("mail", ttl=0)
        get_queue().pause("mail")

        for command in ("stats", "doctor"):
            call_command("buquet", command)
        for command in ("status nonsense", "list --nonsense"):
            with pytest.raises(CommandError):
                call_command("buquet", *command.split())

    output = "".join(capsys.readouterr())
    commands = ("sweep", "resume", "worker", "list`", "list --help")
    named = re.findall(rf"(manage\.py )?buquet ({'|'.join(commands)})", output)
    assert set(named) == {("manage.py ", command) for command in commands}
    assert hints.program() == "buquet"
