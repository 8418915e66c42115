"""An import of 1,000 steps gets through stops, kills, a timeout and short bursts."""

import os

import pytest

from buquet import RetryPolicy, connect
from tests.support.marks import heavy
from tests.support.processes import await_true, end, worker_process

APP = """
import os, time
from buquet import Registry, Worker, connect

tasks = Registry()
worker = Worker(connect(), tasks, threads=1, lease=3, poll_max=0.5, sweep_interval=1)
timeout = float(os.getenv("TIMEOUT", 99))

@tasks.task("import", isolate="ISOLATE" in os.environ, timeout_seconds=timeout)
def import_rows(context):
    last = context.task.last_progress
    for number in range(last.data if last else 0, 1000):
        context.raise_if_stopping()
        with open("steps", "a") as steps:
            print(number, file=steps)
        time.sleep(float(os.getenv("STEP", 0.05)))
        context.report_progress((number + 1) / 1000, data=number + 1)
"""


class Import:
    """Each method runs one worker, and checks that it went on from the right step."""

    def __init__(self, queue, folder):
        self.queue = queue
        self.folder = folder
        self.id = queue.submit("import", {}, retry_policy=RetryPolicy(0.01)).id
        self.next_step = 0

    def worker(self, *flags, **settings):
        (self.folder / "steps").write_text("")
        return worker_process(os.environ | settings, "app:worker", *flags, folder=self.folder)

    def steps(self):
        return [int(line) for line in (self.folder / "steps").read_text().split()]

    def check_steps(self):
        steps = self.steps()
        assert steps == list(range(self.next_step, self.next_step + len(steps)))
        self.next_step += len(steps)

    def run(self, *flags, **settings):
        with self.worker(*flags, **settings) as process:
            end(process, 60)
        assert process.returncode == 0
        self.check_steps()

    def stop(self, **settings):
        with self.worker(**settings) as process:
            await_true(self.steps, 60)
            process.terminate()
            end(process)
        self.check_steps()

    def kill(self, **settings):
        with self.worker(**settings):
            await_true(lambda: self.steps() and self.queue.progress(self.id), 60)
        self.check_steps()
        published = self.queue.progress(self.id).data
        assert published <= self.next_step
        self.next_step = published

    def time_out(self):
        self.run("--max-tasks=1", TIMEOUT="0.3", STEP="0.6")
        assert "timeout" in self.queue.get(self.id).last_error
        self.next_step -= 1


@pytest.mark.parametrize("on", ["sqlite", heavy("seaweed")])
def test_an_import_skips_no_step_and_repeats_only_what_it_must(tmp_path, request, monkeypatch, on):
    (tmp_path / "app.py").write_text(APP)
    monkeypatch.setenv("BUQUET_URL", f"sqlite:///{tmp_path}/queue.db")
    if on == "seaweed":
        server = request.getfixturevalue(on)
        monkeypatch.setenv("BUQUET_URL", server.url())
        monkeypatch.setenv("BUQUET_ENDPOINT_URL", server.endpoint)
    with connect() as queue:
        rows = Import(queue, tmp_path)
        rows.kill()
        rows.stop(ISOLATE="1")
        rows.kill(ISOLATE="1")
        rows.stop()
        rows.time_out()
        seconds = 1.5
        for _ in range(30):
            rows.run("--burst", f"--max-time={seconds}s", STEP="0.002")
            if rows.next_step == 1000:
                break
            if not rows.steps():  # on a loaded machine, the start has taken all its time
                seconds += 1.5
        task = queue.get(rows.id)

    assert (task.status, task.attempt, rows.next_step) == ("completed", 4, 1000)
