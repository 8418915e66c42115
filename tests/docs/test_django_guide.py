"""The site that the pages on Django build works."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from django.core.management import call_command

from buquet import TaskStatus, connect
from buquet.core.model import RUN_AUTHOR_PREFIX
from tests.docs.reading import ROOT, blocks, python_under, shown
from tests.support.s3_servers import S3Server

PAGE = ROOT / "docs" / "django.md"
ADVANCED = ROOT / "docs" / "django-advanced.md"
MIGRATING = ROOT / "docs" / "migrating.md"

REST = """
python steps.py
python manage.py test --verbosity 0
buquet worker mysite.worker:worker --burst
"""
"""What else the page says that one can do with its site."""


@pytest.mark.long
@pytest.mark.usefixtures("each_lazy_imports_mode")
def test_example_site_behaves_as_documented(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moto: S3Server
) -> None:
    start, first = blocks(PAGE, "sh")
    (commands,) = blocks(ADVANCED, "sh")
    (deploy,) = blocks(MIGRATING, "sh")
    deploy = re.sub(r"s3://\S+", deployed := moto.url(), deploy)
    deploy = deploy.replace("buquet worker", "buquet worker --burst")
    monkeypatch.chdir(tmp_path)
    for command in re.findall(r"(?:django-admin|manage\.py) (.*)", start):
        call_command(*shlex.split(command, comments=True))
    # That module sets up Django, which the other steps need even if imports are lazy.
    steps = ["worker = __import__('mysite.worker').worker.worker"]
    from_celery = python_under(MIGRATING, "Moving a Django project from Celery")
    admin_site = python_under(ROOT / "docs" / "dashboard.md", "The admin site")
    for code in [*blocks(PAGE, "python"), *blocks(ADVANCED, "python"), *admin_site, *from_celery]:
        if name := re.match(r"# (\w+/\w+\.py)\n", code):
            with (tmp_path / name[1]).open("a") as file:
                file.write(code)
        else:
            steps.append(code)
    (tmp_path / "steps.py").write_text("\n".join([*steps, "worker.drain()"]))
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    script = f"{first}{REST}{commands}python manage.py buquet worker --burst\n{deploy}"

    run = subprocess.run(
        ["bash", "-euc", script],
        cwd=tmp_path,
        env=os.environ | moto.env | {"PATH": path, "DJANGO_SETTINGS_MODULE": "mysite.settings"},
        capture_output=True,
        text=True,
        check=False,
        timeout=500,
    )

    assert run.returncode == 0, run.stdout + run.stderr
    printed = run.stdout.splitlines()
    assert [line for line in printed if line in shown("\n".join(steps))] == ["pending", "READY"]
    assert {"Hello Ann", "Hello Bob", "Hello Cleo"} <= set(printed)
    with connect(path=tmp_path / "queue.db") as queue:
        # The test may run when a schedule of the page is due.
        submitted = [
            task for task in queue.list() if not task.history[0].by.startswith(RUN_AUTHOR_PREFIX)
        ]
        assert [task.status for task in submitted] == [TaskStatus.COMPLETED] * 4
    with connect(deployed, endpoint_url=moto.endpoint) as queue:
        schedules = {each.name for each in queue.schedules}
        assert schedules == {"shop.tasks.clear_sessions", "shop.tasks.export"}
