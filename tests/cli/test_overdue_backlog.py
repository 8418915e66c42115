"""What commands and pages say, and read, when many tasks have missed their deadlines."""

import json

import pytest

from buquet import Queue, Sweeper
from buquet.cli.commands.doctor import examine_queue
from buquet.cli.output import show
from buquet.client.query import counting, listing
from buquet.dashboard import Dashboard, Viewer
from buquet.store import MemoryStore
from buquet.testing import FakeClock, FaultyStore
from tests.dashboard.browser import Browser, open_page
from tests.support.commands import run_on

LATE_NOTICE = "2 tasks are past their deadline and wait for a sweep."
EXPIRED_NOTICE = "2 overdue tasks were marked as expired."
EXPIRED_COUNT = 60


@pytest.fixture
def overdue(queue):
    return [queue.submit("login", ttl=0).id for _ in range(2)]


# --- bulk changes


@pytest.mark.usefixtures("overdue")
@pytest.mark.parametrize(("task_type", "exit_code"), [("login", 0), ("log*", 1)])
def test_cancel_by_filter_counts_the_tasks_that_it_expired(cli, task_type, exit_code):
    result = cli("cancel", "--type", task_type)

    assert result.stdout == "0 tasks cancelled; 0 running asked to stop.\n"
    assert result.exit_code == exit_code
    assert result.stderr.splitlines()[-1] == EXPIRED_NOTICE
    assert "try:" not in result.stderr


@pytest.mark.parametrize("command", ["cancel", "run-now", "replay", "archive"])
def test_change_by_id_counts_expired_tasks_even_if_it_is_refused(cli, queue, command):
    first, _ = queue.submit_many([("login", 1), ("login", 2)], ttl=0)

    assert EXPIRED_NOTICE in cli(command, first.id).stderr


def test_resubmit_counts_the_tasks_that_archiving_expired():
    queue = Queue(MemoryStore(clock := FakeClock()))
    queue.cancel(queue.submit_many([("login", 1)] * 3, ttl=60)[0].id)
    clock.advance(days=3)

    assert EXPIRED_NOTICE in run_on(queue, "resubmit", "--status=cancelled").stderr


def test_expire_counts_only_the_tasks_that_were_not_named():
    queue = Queue(MemoryStore(clock := FakeClock()))
    tasks = queue.submit_many([("login", 1, {"ttl": ttl}) for ttl in (999, 9, 9, 9)])
    queue.submit("welcome", depends_on=tasks[0])
    clock.advance(60)

    assert run_on(queue, "expire", tasks[0].id, tasks[1].id).stderr == f"{EXPIRED_NOTICE}\n"


def test_dashboard_counts_the_tasks_that_a_bulk_change_expired(queue, overdue):
    browser = Browser(Dashboard(queue, viewer=lambda _: Viewer("ann", may_change=True)))
    observers = list(queue.ledger.observers)
    form = [("do", "cancel"), ("which", "selected"), *(("id", each) for each in overdue)]

    assert EXPIRED_NOTICE in browser.post("/queue/change", form).text
    assert queue.ledger.observers == observers


# --- before a sweep


@pytest.mark.usefixtures("overdue")
@pytest.mark.parametrize(
    "command",
    ["list -s expired", "report -s expired", "resubmit -s expired", "archive", "cancel --dry-run"],
)
def test_late_tasks_are_not_reported_as_a_filter_that_matches_nothing(cli, command):
    notice, _advice = cli(*command.split(), "--type=login").stderr.splitlines()

    assert notice == LATE_NOTICE
    assert "try:" in cli(*command.split(), "--type=other").stderr


@pytest.mark.usefixtures("overdue")
@pytest.mark.parametrize("path", ["/tasks?", "/report?", "/change?do=resubmit&which=all&"])
def test_empty_dashboard_page_points_to_late_tasks(queue, path):
    text = open_page(queue, f"{path}status=expired&type=login").text

    assert LATE_NOTICE in text
    assert "No tasks match" not in text


@pytest.mark.usefixtures("overdue")
def test_run_now_suggests_no_spelling_if_the_matching_tasks_are_due(cli):
    assert "try:" not in cli("run-now", "--type=login").stderr
    assert "try:" in cli("run-now", "--type=other").stderr


def test_doctor_does_not_deny_that_a_late_task_is_overdue():
    queue = Queue(MemoryStore(clock := FakeClock()))
    queue.submit("login", ttl=60)
    clock.advance(days=3)

    findings = {finding.check: finding for finding in examine_queue(queue)}

    assert findings["deadlines"].level == "warn"
    assert "not counting overdue" in findings["due tasks"].text


# --- after a sweep


@pytest.fixture
def swept(monkeypatch):
    """A queue with more expired tasks than an estimate may read."""
    monkeypatch.setattr(listing, "MAX_FIRST_PAGE_REQUESTS", 10)
    queue = Queue(FaultyStore(MemoryStore(FakeClock())))
    for _ in range(EXPIRED_COUNT):
        queue.submit("login", ttl=0)
    Sweeper(queue).sweep_once()
    queue.store.calls.clear()
    return queue


def batch_reads(queue):
    return sum(call.op == "get" and call.key.startswith("tasks/") for call in queue.store.calls)


def test_doctor_reads_only_a_sample_of_expired_tasks(swept, monkeypatch):
    monkeypatch.setattr("buquet.cli.commands.doctor.MAX_ENTRIES_CHECKED", 5)

    list(examine_queue(swept))

    assert batch_reads(swept) == 10 + 5


def test_stats_on_a_terminal_estimates_expired_tasks(swept, monkeypatch):
    monkeypatch.setenv("TTY_COMPATIBLE", "1")

    assert f"~{EXPIRED_COUNT}" in run_on(swept, "stats").stdout
    assert batch_reads(swept) == 10


def test_json_stats_read_every_expired_task_even_on_a_terminal(swept, monkeypatch):
    monkeypatch.setenv("TTY_COMPATIBLE", "1")

    result = run_on(swept, "stats", "--json")

    assert json.loads(result.stdout)["ended"]["expired"] == {"login": EXPIRED_COUNT}
    assert (batch_reads(swept), result.stderr) == (EXPIRED_COUNT, "")


def test_piped_stats_announce_a_long_read_first(swept, monkeypatch):
    notes = []
    monkeypatch.setattr(show, "LONG_READ_REQUESTS", EXPIRED_COUNT)
    monkeypatch.setattr(show, "note", lambda line: notes.append((line, batch_reads(swept))))

    run_on(swept, "stats")

    assert notes == [("Reading about 60 batches: 60 requests, $0.001 on AWS.", 0)]
    assert batch_reads(swept) == EXPIRED_COUNT


def test_doctor_finds_a_waiting_task_behind_a_large_backlog(monkeypatch):
    monkeypatch.setattr(counting, "MAX_EXACT_BATCHES", 0)
    monkeypatch.setattr(counting, "QUICK_COUNT_DUE_KEYS", 1)
    queue = Queue(MemoryStore(clock := FakeClock()))
    queue.submit("login", ttl=60)
    queue.submit("export", delay=3600)
    clock.advance(days=3)

    assert any("of type export" in finding.text for finding in examine_queue(queue))
