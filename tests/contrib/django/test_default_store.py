"""The warning for a production site whose tasks are in the default file, which a deploy deletes."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

SETTINGS = """
from pathlib import Path

BASE_DIR = Path(__file__).parent
INSTALLED_APPS = ["buquet.contrib.django", "shop"]
BACKEND = "buquet.contrib.django.backend.BuquetBackend"
"""

TASKS = """
from buquet.contrib.django import tasks

@tasks.task
def greet(): ...
"""

WARNING = "No store is set"
WORKER = "django buquet worker --burst"
DOCTOR = "django buquet doctor"


def output_of(command: str, site: Path, settings: str = "", url: str = "") -> str:
    (site / "settings.py").write_text(SETTINGS + settings)
    (site / "shop").mkdir(exist_ok=True)
    (site / "shop" / "tasks.py").write_text(TASKS)
    done = subprocess.run(
        [sys.executable, "-m", *command.split()],
        cwd=site,
        env=os.environ | {"DJANGO_SETTINGS_MODULE": "settings", "BUQUET_URL": url},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.mark.parametrize(
    "command",
    [
        WORKER,
        f"{WORKER} --processes 1",
        "django buquet_worker --burst",
        "buquet worker buquet.contrib.django.worker:worker --burst",
    ],
)
def test_worker_warns_about_the_default_store_if_debug_is_off(tmp_path: Path, command: str) -> None:
    output = output_of(command, tmp_path)

    assert output.count(f"{WARNING}, so tasks and schedules are in {tmp_path / 'queue.db'}") == 1


def test_a_quiet_burst_does_not_warn_about_the_default_store(tmp_path: Path) -> None:
    assert WARNING not in output_of(f"{WORKER} --quiet", tmp_path)


def test_doctor_warns_about_the_default_store_if_debug_is_off(tmp_path: Path) -> None:
    output_of(WORKER, tmp_path)  # doctor fails for a file that does not exist

    assert f"warn\tstore\t{WARNING}" in output_of(DOCTOR, tmp_path)


@pytest.mark.parametrize(
    ("settings", "url"),
    [
        ("DEBUG = True", ""),
        ("", "sqlite:///queue.db"),
        ("TASKS = {'default': {'BACKEND': BACKEND, 'OPTIONS': {'path': 'queue.db'}}}", ""),
    ],
    ids=["debug", "variable", "setting"],
)
def test_no_warning_in_development_or_if_the_same_file_is_named(
    tmp_path: Path, settings: str, url: str
) -> None:
    assert WARNING not in output_of(f"{WORKER} --processes 1", tmp_path, settings, url)
    assert WARNING not in output_of(DOCTOR, tmp_path, settings, url)
