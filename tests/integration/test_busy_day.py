"""One busy day of a site, after which every view must agree with the handlers' own log.

A newsletter's backlog, login codes, a long import and a schedule go through two deploys, a kill
and a backup. Each step waits for a state, so a slow machine only makes the day longer.
"""

import json
import os
import shutil
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path
from uuid import uuid4

import pytest
from prometheus_client.parser import text_string_to_metric_families

from buquet import connect
from tests.integration.processes import await_true

READERS = 1000
ROWS = 3000
SECRET = "secret-code-"
BACKUP = "sqlite:///backup.db"
PATIENCE = 90
BUQUET = (sys.executable, "-m", "buquet")


def command(*arguments):
    command_line = [*BUQUET, *arguments, "--json"]
    done = subprocess.run(command_line, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr  # or it would be lost among the workers' logs
    return json.loads(done.stdout)


def logged(*events, **fields):
    """Return the log's lines that have one of these events, and these values."""
    *whole_lines, _ = Path("log").read_text().split("\n")
    lines = json.loads(f"[{','.join(whole_lines)}]")
    return [line for line in lines if line["event"] in events and fields.items() <= line.items()]


def await_logged(event, **fields):
    await_true(lambda: logged(event, **fields), PATIENCE)


def count_by(field, lines):
    return Counter(line[field] for line in lines)


class Day:
    """Plays the site and its operator, and remembers what they did."""

    def __init__(self, queue, stack):
        self.queue = queue
        self.stack = stack
        self.workers = {}
        self.codes = {}

    def play(self):
        self.start_worker("first")
        self.submit_the_work()
        with self.logins():
            self.await_all_kinds_of_work("first")
            await_logged("hook expired", id=self.offer.id)
            self.deploy("first", "killed")
            with ThreadPoolExecutor(1) as pool:
                backup = pool.submit(self.back_up)
                self.kill("killed", "third")
                backup.result()
            self.deploy("third", "last")
        self.queue.wait(self.codes, timeout=PATIENCE)
        assert len(logged("began", name="letter")) < READERS - 100, "The backlog did not last."

        self.queue.cancel_many(with_headers={"issue": "draft"})
        self.evening_at = self.queue.now()
        self.queue.schedules.disable("tick")
        Path("evening").touch()
        self.queue.wait([task.id for task in self.letters], timeout=PATIENCE)
        await_true(lambda: not any(self.queue.list(["pending", "running"])), PATIENCE)
        self.stop_worker("last")

    def submit_the_work(self):
        queue = self.queue
        # Without a priority, a released import would wait behind the whole newsletter.
        self.rows = queue.submit("import", {"count": ROWS}, priority=1)
        calls = [("letter", {"reader": reader}) for reader in range(READERS)]
        self.letters = queue.submit_many(calls, headers={"issue": "may"})
        self.drafts = queue.submit_many(calls[:20], headers={"issue": "draft"}, delay=3600)
        self.offer = queue.submit("offer", {}, depends_on=self.rows, ttl=2)

    def log_in(self, **arguments):
        arguments["code"] = f"{SECRET}{uuid4()}"
        task = self.queue.submit("code", arguments, ttl=20, forget_input="ended")
        self.codes[task.id] = arguments
        return task

    @contextmanager
    def logins(self):
        is_over = threading.Event()

        def keep_logging_in():
            while not is_over.wait(0.5):
                self.log_in()

        with ThreadPoolExecutor(1) as pool:
            traffic = pool.submit(keep_logging_in)
            try:
                yield
            finally:
                is_over.set()
            traffic.result()

    def start_worker(self, name):
        arguments = [*BUQUET, "worker", "busy_day:worker", "--quiet"]
        process = subprocess.Popen(arguments, env=os.environ | {"WORKER": name})
        self.workers[name] = self.stack.enter_context(process)
        self.stack.callback(process.kill)
        await_true(lambda: process.pid in [each.pid for each in self.queue.workers()], PATIENCE)

    def stop_worker(self, name):
        self.workers[name].terminate()
        assert self.workers[name].wait(PATIENCE) == 0

    def await_all_kinds_of_work(self, worker):
        await_logged("row", worker=worker)
        await_logged("hook completed", worker=worker, name="letter")
        await_logged("hook completed", worker=worker, name="code")
        self.see_no_outage()

    def see_no_outage(self):
        """A backlog in which some tasks fail is an ordinary day, and `doctor` must say so."""
        levels = {finding["check"]: finding["level"] for finding in command("doctor")}
        assert (levels["threads"], levels["outcomes"]) == ("ok", "ok")

    def deploy(self, old, new):
        self.start_worker(new)
        self.stop_worker(old)
        self.await_all_kinds_of_work(new)

    def kill(self, old, new):
        """Kill a worker that holds the import and a code."""
        self.held_code = self.log_in(hangs_on=old)
        await_logged("began", id=self.held_code.id)
        self.start_worker(new)
        await_true(lambda: self.queue.progress(self.rows.id), PATIENCE)
        self.published_row = self.queue.progress(self.rows.id).data
        self.killed_id = self.queue.get(self.rows.id).worker_id
        self.workers[old].kill()
        self.await_all_kinds_of_work(new)

    def back_up(self):
        submitted = self.submitted()
        sent_codes = logged("hook completed", name="code")
        command("copy", os.environ["BUQUET_URL"], BACKUP)
        with connect(BACKUP) as backup:
            copies = {task.id: task for task in backup.list()}
        assert submitted <= copies.keys()
        assert all(copies[line["id"]].is_input_forgotten for line in sent_codes)

    def submitted(self):
        others = [self.rows, self.offer, *self.letters, *self.drafts]
        return {task.id for task in others} | set(self.codes)


def expected_statuses(day, tasks):
    """Return how each task must have ended, by the log and by what the operator did."""
    statuses = {task.id: "cancelled" for task in day.drafts}
    statuses[day.offer.id] = "expired"
    statuses |= {task.id: "cancelled" for task in tasks if task.name == "tick"}  # unless they ran
    statuses |= {line["id"]: line["event"] for line in logged("completed", "failed")}
    for task in tasks:
        if task.name == "code" and task.status == "expired":
            assert was_lost(day, task), task
            statuses[task.id] = "expired"
    assert day.submitted() <= statuses.keys()
    return statuses


def was_lost(day, task):
    """Tell whether the killed worker claimed a task, and another process made its next change."""
    return any(
        claim.event == "claimed" and claim.by == day.killed_id != following.by
        for claim, following in pairwise(task.history)
    )


def check_that_only_the_kill_repeats_work(day, tasks):
    lost = {task.id for task in tasks if was_lost(day, task)}
    assert {day.rows.id, day.held_code.id} <= lost
    ends = count_by("id", logged("completed", "failed"))
    assert {task_id for task_id, count in ends.items() if count > 1} <= lost

    first, killed, third, last = (
        [line["row"] for line in logged("row", worker=worker)] for worker in day.workers
    )
    assert first + killed == list(range(killed[-1] + 1))
    assert day.published_row <= third[0] <= killed[-1] + 1
    assert third + last == list(range(third[0], ROWS))
    assert day.queue.get(day.rows.id).attempt == 2


def check_the_schedule(day, tasks):
    """It ran after each interval, up to the first run that was cancelled."""
    cancelled = [task for task in tasks if (task.name, task.status) == ("tick", "cancelled")]
    ended_at = min(task.available_at for task in cancelled)
    assert ended_at > day.evening_at
    schedule = day.queue.schedules.get("tick")
    intervals = (ended_at - schedule.starts_at).total_seconds() / schedule.every_seconds
    assert len(count_by("id", logged("completed", name="tick"))) == round(intervals) - 1


def check_the_commands(tasks, statuses):
    listed = command("list", "--all")
    assert sorted((task["id"], task["status"]) for task in listed) == sorted(statuses.items())
    counts = Counter((task.name, statuses[task.id]) for task in tasks)

    stats = command("stats")
    assert (stats["unfinished"], stats["running"], stats["workers"]) == ({}, 0, 0)
    for status in ("failed", "expired", "cancelled"):
        names = [task.name for task in tasks if statuses[task.id] == status]
        assert stats["ended"][status] == Counter(names)

    report = command("report")
    for name in {task.name for task in tasks}:
        reported = report[name]["tasks"]
        assert reported == {status: counts[name, status] for status in reported}
    deadlines = {"met": counts["code", "completed"], "missed": counts["code", "expired"]}
    assert report["code"]["deadlines"] == deadlines
    failures = [(kind["error"], kind["count"]) for kind in report["letter"]["failures"]]
    assert failures == [("PermanentError", len(count_by("id", logged("failed"))))]


def check_hooks_and_metrics(statuses):
    """A kill may skip hooks, and takes its worker's counters along. The others are exact."""
    hooks = logged("hook completed", "hook failed", "hook expired")
    assert set(count_by("id", hooks).values()) == {1}
    assert all(line["event"] == f"hook {statuses[line['id']]}" for line in hooks)
    expired = {task_id for task_id, status in statuses.items() if status == "expired"}
    assert count_by("id", logged("hook expired")).keys() == expired

    for worker in ("first", "third", "last"):
        for event in ("completed", "failed", "retried"):
            attempts = logged(event, worker=worker)
            calls = logged(f"hook {event}", worker=worker)
            assert count_by("id", calls) == count_by("id", attempts), (worker, event)
            assert counter_of(worker, event) == count_by("name", attempts), (worker, event)
        expiries = logged("hook expired", worker=worker)
        assert counter_of(worker, "expired") == count_by("name", expiries)


def counter_of(worker, event):
    counts = Counter()
    for family in text_string_to_metric_families(Path(f"{worker}.prom").read_text()):
        for sample in family.samples:
            if sample.name == f"buquet_tasks_{event}_total":
                counts[sample.labels["task_type"]] += sample.value
    return counts


def check_that_codes_arrive_and_are_forgotten(day, tasks):
    for line in logged("began", "hook completed", name="code"):
        assert line["input"] == day.codes[line["id"]]
    assert {task.id for task in tasks if task.is_input_forgotten} == day.codes.keys()
    assert SECRET not in str([task.to_dict() for task in tasks])


def check_the_next_backup(statuses):
    command("copy", os.environ["BUQUET_URL"], BACKUP)
    with connect(BACKUP) as backup:
        assert {task.id: task.status for task in backup.list()} == statuses


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("on", ["sqlite", "seaweed"])
def test_all_views_agree_with_the_handlers_after_a_busy_day(tmp_path, request, monkeypatch, on):
    shutil.copy(Path(__file__).with_name("shop") / "busy_day.py", tmp_path)
    monkeypatch.chdir(tmp_path)
    Path("log").touch()
    monkeypatch.setenv("BUQUET_URL", "sqlite:///queue.db")
    if on == "seaweed":
        server = request.getfixturevalue(on)
        monkeypatch.setenv("BUQUET_ENDPOINT_URL", server.endpoint)
        monkeypatch.setenv("BUQUET_URL", server.url())

    with connect() as queue, ExitStack() as stack:
        day = Day(queue, stack)
        day.play()

        tasks = list(queue.list())
        statuses = expected_statuses(day, tasks)
        check_that_only_the_kill_repeats_work(day, tasks)
        check_that_codes_arrive_and_are_forgotten(day, tasks)
        check_the_commands(tasks, statuses)
        check_the_next_backup(statuses)
        check_hooks_and_metrics(statuses)
        check_the_schedule(day, tasks)

    if on == "sqlite":
        assert SECRET.encode() not in Path("queue.db").read_bytes()
