"""One busy day of a site, after which every view must agree with the handlers' own log.

A newsletter's backlog, login codes, a long import and a schedule go through two deploys, a kill
and a backup. Meanwhile two customers import, and the mail server refuses and then hangs. One
request commits 200 calls, and the bucket hangs for longer than a lease. Each step waits for a
state, and the backlogs are refilled, so a slow machine only makes the day longer.
"""

import json
import os
import runpy
import shutil
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from email import message_from_string
from itertools import pairwise
from pathlib import Path
from uuid import uuid4

import pytest
from prometheus_client.parser import text_string_to_metric_families
from sqlalchemy.orm import Session

from buquet import Worker, connect
from buquet.contrib.sqlalchemy import submit_on_commit
from tests.docs.reading import ROOT, python_under
from tests.support.mail_server import MailServer
from tests.support.marks import heavy
from tests.support.processes import await_true

BACKLOG = 100
"""Fewer letters than this, or rows of a large customer, are refilled."""
CALLS_ON_COMMIT = 200
LEASE = 20
LARGE_CUSTOMERS = ("Acme", "Bolt")
IMPORT_ROW = "recipes.import_row"
DEFAULT_ATTEMPTS = 4
THREADS = 8
SECRET = "secret-code-"
BACKUP = "sqlite:///backup.db"
PATIENCE = 90
BUQUET = (sys.executable, "-m", "buquet")

# At its own two requests a second, `tail` would need minutes to catch up with this day on S3.
FAST_BUQUET = """
import runpy
from buquet.cli.commands import live
live.REQUESTS_PER_MINUTE *= 50
runpy.run_module("buquet", run_name="__main__")
"""


def recipes_of_the_manual(mail_port):
    """Return them as one module. Only the server's address and the times differ."""
    blocks = [
        "from buquet import Registry\ntasks = Registry()",
        *python_under(ROOT / "docs/outages.md", "Retrying until the service recovers"),
        *python_under(ROOT / "docs/limits.md", "Fairness between tenants"),
    ]
    code = "\n".join(blocks)
    changes = {
        '"mail.example.org"': f'"127.0.0.1", {mail_port}',
        "timeout=60": "timeout=2",
        "initial_seconds=10, max_seconds=300": "initial_seconds=1, max_seconds=5",
    }
    for written, scaled in changes.items():
        assert code.count(written) == 1
        code = code.replace(written, scaled)
    return code


def command(*arguments):
    command_line = [*BUQUET, *arguments, "--json"]
    done = subprocess.run(command_line, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr  # or it would be lost among the workers' logs
    return json.loads(done.stdout)


def json_lines(path):
    *whole_lines, _ = Path(path).read_text().split("\n")
    return json.loads(f"[{','.join(whole_lines)}]")


def logged(*events, **fields):
    """Return the log's lines that have one of these events, and these values."""
    lines = json_lines("log")
    return [line for line in lines if line["event"] in events and fields.items() <= line.items()]


def await_logged(event, **fields):
    await_true(lambda: logged(event, **fields), PATIENCE)


def count_by(field, lines):
    return Counter(line[field] for line in lines)


def mail_failures(error):
    return [line for line in logged("retried", name="send_mail") if error in line["error"]]


@contextmanager
def meanwhile(action):
    with ThreadPoolExecutor(1) as pool:
        outcome = pool.submit(action)
        yield
        outcome.result()


@contextmanager
def repeating(action, seconds):
    is_over = threading.Event()

    def repeat():
        while not is_over.wait(seconds):
            action()

    with meanwhile(repeat):
        try:
            yield
        finally:
            is_over.set()


class Day:
    """Plays the site and its operator, and remembers what they did."""

    def __init__(self, queue, stack, bucket):
        self.queue = queue
        self.bucket = bucket
        self.stack = stack
        self.workers = {}
        self.codes = {}
        self.mails = {}
        self.letters = []
        self.large_rows = []
        self.committed_ids = []
        self.small_rows = {}
        """When each row of the small customer was submitted."""
        self.mail_server = stack.enter_context(closing(MailServer()))
        Path("recipes.py").write_text(recipes_of_the_manual(self.mail_server.server_address[1]))
        # Only a producer that has the functions knows their tenants and retries.
        self.recipes = runpy.run_path("recipes.py", run_name="recipes")
        Worker(queue, self.recipes["tasks"])

    def play(self):
        self.start_worker("first")
        self.submit_the_work()
        if self.bucket:
            self.have_a_bucket_outage()
        self.start_tail()  # it would not outlast the outage
        with (
            repeating(self.log_in, 0.5),
            repeating(self.submit_small_row, 2),
            repeating(self.refill_the_backlogs, 2),
        ):
            self.await_all_kinds_of_work("first")
            await_logged("hook expired", id=self.offer.id)
            with meanwhile(self.have_a_mail_outage):
                with meanwhile(self.commit_many_calls):
                    self.deploy("first", "killed")
                with meanwhile(self.back_up):
                    self.kill("killed", "third")
                self.deploy("third", "last")
        self.queue.wait([*self.codes, *self.small_rows], timeout=PATIENCE)
        self.rows_by_day = logged("began", name=IMPORT_ROW)

        self.queue.cancel_many(with_headers={"issue": "draft"})
        self.evening_at = self.queue.now()
        self.queue.schedules.disable("tick")
        Path("evening").touch()
        self.queue.wait([task.id for task in self.letters], timeout=PATIENCE)
        await_true(lambda: not any(self.queue.list(["pending", "running"])), PATIENCE)
        for task in self.queue.list("cancelled"):  # the site lacks this hook, so it is owed
            await_logged("hook cancelled", id=task.id)
        self.stop_worker("last")

    def submit_the_work(self):
        queue = self.queue
        # Without a priority, a released import would wait behind the whole newsletter.
        self.rows = queue.submit("import", {}, priority=1)
        calls = [("letter", {"reader": reader}) for reader in range(20)]
        self.drafts = queue.submit_many(calls, headers={"issue": "draft"}, delay=3600)
        self.offer = queue.submit("offer", {}, depends_on=self.rows, ttl=2)
        self.refill_the_backlogs()

    def refill_the_backlogs(self):
        begun_ids = {line["id"] for line in logged("began")}
        if sum(task.id not in begun_ids for task in self.letters) < BACKLOG:
            calls = [("letter", {"reader": reader}) for reader in range(BACKLOG)]
            self.letters += self.queue.submit_many(calls, headers={"issue": "may"})
        waiting_rows = (task.input for task in self.large_rows if task.id not in begun_ids)
        backlogs = count_by("customer_id", waiting_rows)
        self.large_rows += self.queue.submit_many(
            (IMPORT_ROW, {"customer_id": customer, "row": row})
            for customer in LARGE_CUSTOMERS
            if backlogs[customer] < BACKLOG
            for row in range(BACKLOG)
        )

    def commit_many_calls(self):
        calls = [self.recipes["import_row"].prepare("Cobb", row) for row in range(CALLS_ON_COMMIT)]
        with Session() as session, session.begin():
            ids = [submit_on_commit(call, session=session, queue=self.queue) for call in calls]
        assert len(set(ids)) == CALLS_ON_COMMIT
        self.committed_ids = ids

    def have_a_bucket_outage(self):
        """Two busy workers come back to find that the other's lease has run out."""
        await_logged("row", worker="first")
        await_logged("hook expired", id=self.offer.id)
        self.refill_the_backlogs()
        self.start_worker("spare")
        await_logged("began", worker="spare")
        with self.bucket.suspended():
            time.sleep(LEASE + 5)
        back_at = time.monotonic()
        resumed_at = self.queue.now()

        def tasks_claimed_before(moment):
            return {task.id for task in self.queue.list("running") if task.started_at < moment}

        def active_workers():
            return {line["worker"] for line in logged("began") if line["at"] > back_at}

        await_true(lambda: active_workers() == {"first", "spare"}, PATIENCE)
        # A claim may have reached the bucket without a response. If its worker stopped before it
        # has found that claim, the task would lose an attempt.
        await_true(lambda: tasks_claimed_before(resumed_at) == {self.rows.id}, PATIENCE)
        self.stop_worker("spare")

    def submit_small_row(self):
        submitted_at = time.monotonic()
        task = self.queue.submit(IMPORT_ROW, {"customer_id": "Ann", "row": len(self.small_rows)})
        self.small_rows[task.id] = submitted_at

    def submit_mails(self, count):
        for _ in range(count):
            mail = {"to": "ann@example.org", "subject": f"Order {len(self.mails)}", "text": "Hi"}
            # Without a priority, it would wait behind the whole newsletter.
            task = self.queue.submit("send_mail", mail, priority=1)
            self.mails[task.id] = mail["subject"]

    def have_a_mail_outage(self):
        """The server refuses until default retries would be spent, and then hangs."""

        def most_refusals():
            return max(count_by("id", mail_failures("refused")).values(), default=0)

        self.submit_mails(3)
        await_true(lambda: most_refusals() >= DEFAULT_ATTEMPTS, PATIENCE)
        self.mail_server.hangs = True
        self.mail_server.listen()
        self.submit_mails(2 * THREADS)  # enough to take every thread, also during a deploy
        await_true(lambda: len(mail_failures("timed out")) >= THREADS, PATIENCE)
        self.mail_server.hangs = False

    def log_in(self, **arguments):
        arguments["code"] = f"{SECRET}{uuid4()}"
        task = self.queue.submit("code", arguments, ttl=20, forget_input="ended")
        self.codes[task.id] = arguments
        return task

    def start_tail(self):
        arguments = [sys.executable, "-c", FAST_BUQUET, "tail", "--since=1h", "--json"]
        with Path("tail").open("w") as output:
            self.tail = self.stack.enter_context(subprocess.Popen(arguments, stdout=output))
        self.stack.callback(self.tail.kill)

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
        self.see_no_false_outage()

    def see_no_false_outage(self):
        """A backlog in which some tasks fail is an ordinary day, and `doctor` must say so."""
        findings = [each for each in command("doctor") if each["check"] in ("threads", "outcomes")]
        assert {finding["check"] for finding in findings} == {"threads", "outcomes"}
        for finding in findings:
            is_true_outage = self.mails and "attempts of send_mail have" in finding["text"]
            assert finding["level"] == "ok" or is_true_outage, finding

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
        others = [self.rows, self.offer, *self.letters, *self.drafts, *self.large_rows]
        return {task.id for task in others}.union(
            self.codes, self.mails, self.small_rows, self.committed_ids
        )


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
    assert {task.id for task in tasks if task.lost_count} <= lost
    ends = count_by("id", logged("completed", "failed"))
    assert {task_id for task_id, count in ends.items() if count > 1} <= lost

    first, killed, third, last = (
        [line["row"] for line in logged("row", worker=worker)]
        for worker in ("first", "killed", "third", "last")
    )
    assert first + killed == list(range(killed[-1] + 1))
    assert day.published_row <= third[0] <= killed[-1] + 1
    assert third + last == list(range(third[0], day.queue.get(day.rows.id).output))
    assert day.queue.get(day.rows.id).attempt == 2


def check_that_all_mail_arrives(day, tasks):
    statuses = {task.id: task.status for task in tasks if task.name == "send_mail"}
    assert statuses == dict.fromkeys(day.mails, "completed")
    subjects = {message_from_string(mail)["Subject"] for mail in day.mail_server.mails}
    assert subjects == set(day.mails.values())


def check_that_mail_leaves_threads_free():
    """The codes alone would not show this, since a scaled hang is shorter than their deadline."""
    running = Counter()
    for line in logged("began", "completed", "retried", name="send_mail"):
        running[line["worker"]] += 1 if line["event"] == "began" else -1
        assert running[line["worker"]] <= THREADS // 2


def check_that_customers_take_turns(day, tasks):
    lost = {task.id for task in tasks if was_lost(day, task)}
    one_second_starts = logged("began", name=IMPORT_ROW) + logged("began", name="letter")

    def seconds_of_work_before(start):
        """Measure a wait by what its worker did instead. Wall time would also count the load."""
        submitted_at = day.small_rows[start["id"]]
        own_starts = (line for line in one_second_starts if line["worker"] == start["worker"])
        return sum(submitted_at < line["at"] < start["at"] for line in own_starts) / THREADS

    small_ids = day.small_rows.keys() - lost
    waits = [seconds_of_work_before(line) for line in day.rows_by_day if line["id"] in small_ids]
    assert max(waits) < 5, waits
    rows = count_by("customer_id", (line["input"] for line in day.rows_by_day))
    submitted_rows = count_by("customer_id", (task.input for task in day.large_rows))
    for customer in LARGE_CUSTOMERS:
        assert 0 < rows[customer] < submitted_rows[customer], "Both imports must run all day."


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


def check_the_tail(day, statuses):
    """It has followed the whole day, and shows each end and each retry once."""

    def shown_ends():
        ends = set(statuses.values())
        return [(line["id"], line["event"]) for line in json_lines("tail") if line["event"] in ends]

    await_true(lambda: len(shown_ends()) >= len(statuses), PATIENCE)
    day.tail.terminate()
    assert day.tail.wait(PATIENCE) == 0
    assert sorted(shown_ends()) == sorted(statuses.items())

    # The killed worker may have logged an attempt that it never stored.
    retries = [line for line in json_lines("tail") if line["event"] == "retried"]
    shown = [line for line in retries if line["by"] != day.killed_id]
    attempts = [line for line in logged("retried") if line["worker"] != "killed"]
    assert count_by("id", shown) == count_by("id", attempts)


def check_hooks_and_metrics(day, statuses):
    """A kill may skip hooks, and takes its worker's counters along. The others are exact."""
    hooks = logged("hook completed", "hook failed", "hook expired", "hook cancelled")
    assert set(count_by("id", hooks).values()) == {1}
    assert all(line["event"] == f"hook {statuses[line['id']]}" for line in hooks)
    for end in ("expired", "cancelled"):
        ended = {task_id for task_id, status in statuses.items() if status == end}
        assert count_by("id", logged(f"hook {end}")).keys() == ended

    for worker in day.workers.keys() - {"killed"}:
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


@pytest.mark.parametrize("on", ["sqlite", heavy("seaweed")])
def test_all_views_agree_with_the_handlers_after_a_busy_day(tmp_path, request, monkeypatch, on):
    shutil.copy(Path(__file__).with_name("shop") / "busy_day.py", tmp_path)
    monkeypatch.chdir(tmp_path)
    Path("log").touch()
    monkeypatch.setenv("BUQUET_URL", "sqlite:///queue.db")
    monkeypatch.setenv("LEASE", str(LEASE))
    bucket = request.getfixturevalue("mortal") if on == "seaweed" else None
    if bucket:
        server = bucket.server
        monkeypatch.setenv("BUQUET_ENDPOINT_URL", server.endpoint)
        monkeypatch.setenv("BUQUET_URL", server.url())

    with connect() as queue, ExitStack() as stack:
        day = Day(queue, stack, bucket)
        day.play()

        tasks = list(queue.list())
        check_that_all_mail_arrives(day, tasks)
        check_that_mail_leaves_threads_free()
        check_that_customers_take_turns(day, tasks)
        statuses = expected_statuses(day, tasks)
        check_that_only_the_kill_repeats_work(day, tasks)
        check_that_codes_arrive_and_are_forgotten(day, tasks)
        check_the_commands(tasks, statuses)
        check_the_next_backup(statuses)
        check_the_tail(day, statuses)
        check_hooks_and_metrics(day, statuses)
        check_the_schedule(day, tasks)

    if on == "sqlite":
        assert SECRET.encode() not in Path("queue.db").read_bytes()
