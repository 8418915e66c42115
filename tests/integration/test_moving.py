"""A Django site moves from SQLite to SeaweedFS and back, by the steps of the manual."""

import json
import os
import shutil
import subprocess
import sys
from collections import Counter
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

import pytest

from buquet import connect
from tests.support.processes import REPO, await_true


class Site:
    def __init__(self, folder, env):
        self.folder, self.env = folder, env

    def start(self, url, *arguments, **options):
        env = os.environ | self.env | {"BUQUET_URL": url, "PYTHONPATH": str(REPO)}
        env.pop("DJANGO_SETTINGS_MODULE")
        command = [sys.executable, "moving.py", *arguments]
        return subprocess.Popen(command, cwd=self.folder, env=env, text=True, **options)

    @contextmanager
    def running(self, url, *arguments):
        with self.start(url, *arguments) as process:
            try:
                yield
            finally:
                process.terminate()
        assert process.returncode == 0

    def manage(self, url, *arguments):
        with self.start(url, *arguments, stdout=subprocess.PIPE) as process:
            output = process.communicate()[0]
        assert process.returncode == 0
        return output

    def lines(self, name):
        return (self.folder / name).read_text().split() if (self.folder / name).exists() else []

    def await_more(self, name, number):
        wanted = len(self.lines(name)) + number
        await_true(lambda: len(self.lines(name)) >= wanted, 120)


@pytest.mark.heavy
def test_a_site_moves_and_moves_back_under_traffic(seaweed, tmp_path):
    shutil.copy(Path(__file__).with_name("shop") / "moving.py", tmp_path)
    urls = [f"sqlite:///{tmp_path}/old.db", seaweed.url(), f"sqlite:///{tmp_path}/new.db"]

    site = Site(tmp_path, seaweed.env)
    site.manage(urls[0], "migrate")
    for source, target in pairwise(urls):
        with site.running(source, "buquet", "worker"), site.running(source, "traffic"):
            site.await_more("runs", 20)
            site.await_more("ticks", 1)
            site.manage(source, "buquet", "copy", source, target)
            site.await_more("runs", 10)
        site.manage(source, "buquet", "sweep")  # the outbox's rows go only to their own store
        report = json.loads(site.manage(source, "buquet", "copy", source, target, "--json"))
        assert report["objects"] > 0
        assert not any(report[each] for each in ("behind", "newer", "conflicts", "errors"))

    with site.running(urls[2], "buquet", "worker"), connect(urls[2]) as queue:
        answered = set(site.lines("answered"))
        await_true(lambda: answered <= {task.id for task in queue.list()}, 60)
        ended = queue.wait(answered, timeout=120)
        site.await_more("ticks", 2)

    late = {task.id for task in ended if task.status == "expired" and not task.depends_on}
    assert Counter(site.lines("runs")) == dict.fromkeys(answered - late, 1)
    assert sum(task.output == "x" * 70_000 for task in ended) > 10
    assert sum(task.remembered_seconds > 0 for task in ended) == 3
    ticks = sorted(map(float, site.lines("ticks")))
    assert {round(later - earlier) for earlier, later in pairwise(ticks)} == {5}
