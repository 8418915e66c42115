import json
import os
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from buquet import Queue, TaskStatus, Worker, connect
from buquet.store.sqlite import SqliteStore
from buquet.testing import FakeClock
from tests.support.workers import claim_task, write_heartbeat

Cli = Callable[..., Any]


def test_submit_prints_the_id_and_nothing_else(cli: Cli, queue: Queue) -> None:
    result = cli("submit", "-t", "send_reminder", "-i", '{"user_id": "123"}')

    assert result.exit_code == 0
    assert result.stderr == ""
    task = queue.get(result.stdout.strip())
    assert (task.task_type, task.input) == ("send_reminder", {"user_id": "123"})


def test_submit_hands_every_option_on(cli: Cli, queue: Queue) -> None:
    options = ["--ttl", "1h", "--delay", "5m", "--priority", "7", "--max-retries", "0"]
    result = cli("submit", "-t", "a", "--timeout", "1m30s", *options)

    task = queue.get(result.stdout.strip())
    assert task.available_at - task.created_at == timedelta(minutes=5)
    assert task.expires_at == task.available_at + timedelta(hours=1)
    assert (task.priority, task.max_retries, task.timeout_seconds) == (7, 0, 90)


def test_submit_takes_times_in_utc(cli: Cli, queue: Queue) -> None:
    result = cli(
        *("submit", "-t", "a", "--expires-at", "2099-12-24T17:00:00Z"),
        *("--schedule-at", "2099-12-24T17:00:00+02:00"),
    )

    task = queue.get(result.stdout.strip())
    assert task.expires_at == datetime(2099, 12, 24, 17, tzinfo=UTC)
    assert task.available_at == datetime(2099, 12, 24, 15, tzinfo=UTC)


def test_a_time_without_a_zone_is_local_time(cli: Cli, queue: Queue) -> None:
    try:
        with patch.dict(os.environ, TZ="Europe/Berlin"):
            time.tzset()
            result = cli("submit", "-t", "a", "--expires-at", "2099-12-24T17:00")
    finally:
        time.tzset()

    task = queue.get(result.stdout.strip())
    assert task.expires_at == datetime(2099, 12, 24, 16, tzinfo=UTC)


def test_submit_reads_its_input_from_stdin(cli: Cli, queue: Queue) -> None:
    result = cli("submit", "-t", "a", "-i", "-", input='{"name": "Zoë"}'.encode())

    assert queue.get(result.stdout.strip()).input == {"name": "Zoë"}


def test_submit_reads_its_input_from_a_file(cli: Cli, queue: Queue, tmp_path: Path) -> None:
    (tmp_path / "in.json").write_text("[1, 2]")

    result = cli("submit", "-t", "a", "-i", f"@{tmp_path / 'in.json'}")

    assert queue.get(result.stdout.strip()).input == [1, 2]


def test_submit_warns_of_a_task_that_is_too_late_already(cli: Cli) -> None:
    result = cli("submit", "-t", "a", "--ttl", "0")

    assert result.exit_code == 0
    assert "will never run" in result.stderr


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("command", ["submit -t a -i -", "submit-many -", "cancel -"])
def test_text_in_another_encoding_is_called_that_and_changes_nothing(cli, queue, command, encoding):
    task = queue.submit("a")
    name = "José" if encoding == "cp1252" else "Jo"  # ASCII in UTF-16 is also valid UTF-8
    text = f"{task.id},{name}" if "cancel" in command else f'{{"type": "a", "input": "{name}"}}'

    result = cli(*command.split(), input=text.encode(encoding))

    assert result.exit_code == 2
    assert "not valid UTF-8" in result.stderr
    assert list(queue.list()) == [task]


@pytest.mark.parametrize(
    ("args", "told"),
    [
        (["-t", "a", "-i", "{"], "not JSON"),
        (["-t", "a", "-i", "NaN"], "NaN is not JSON"),
        (["-t", "a", "-i", "@missing.json"], "missing.json"),
        (["-t", "a", "-i", "@"], "@ needs a file name"),
        (["-t", "a", "--ttl", "5 parsecs"], "not a duration"),
        (["-t", "a", "--expires-at", "tomorrow"], "not a time"),
        (["-t", "a", "--ttl", "1h", "--expires-at", "2099-01-01"], "not both"),
        (["-t", "a b"], "not a task type"),
        (["-t", "a", "--priority", "1000"], "--priority"),
        (["-t", "a", "--no-such-option"], "--no-such-option"),
        ([], "--type"),
    ],
)
def test_submit_rejects_invalid_arguments_and_stores_nothing(
    cli: Cli, queue: Queue, args: list[str], told: str
) -> None:
    result = cli("submit", *args)

    assert result.exit_code == 2
    assert result.stdout == ""
    assert told in result.stderr
    assert len(result.stderr.splitlines()) == 1
    assert list(queue.list()) == []


def test_status_shows_deadline_as_absolute_and_relative_time(cli: Cli, queue: Queue) -> None:
    deadline = queue.now() + timedelta(hours=2, minutes=30, seconds=20)
    task = queue.submit("send_reminder", {"user_id": 1}, expires_at=deadline)

    result = cli("status", task.id)

    assert f"expires_at: {deadline:%Y-%m-%dT%H:%M:%SZ} (in 2h 30m)\n" in result.stdout
    assert "status: pending\n" in result.stdout
    assert 'input: {"user_id": 1}\n' in result.stdout


def test_status_shows_the_output_of_a_completed_task(cli: Cli, queue: Queue) -> None:
    worker = Worker(queue)
    worker.task("sum")(sum)
    task = queue.submit("sum", [1, 2])
    worker.drain()

    result = cli("status", task.id)

    assert "status: completed\n" in result.stdout
    assert "output: 3\n" in result.stdout


def test_history_shows_each_version(cli: Cli, queue: Queue) -> None:
    task = queue.submit("a", expires_at=datetime(2099, 12, 24, 17, tzinfo=UTC))
    queue.mark_expired(task.id)

    first, second = cli("history", task.id).stdout.splitlines()

    assert first.startswith("Version 1: pending (created, expires_at: 2099-12-24T17:00:00Z)\t")
    assert second.startswith("Version 2: expired (expired_at: 20")


def test_history_reports_omitted_entries(cli: Cli, queue: Queue) -> None:
    task = queue.submit("a")
    for _ in range(30):
        queue.cancel(task.id)
        queue.replay(task.id)

    lines = cli("history", task.id).stdout.splitlines()

    assert lines[1] == "(versions 2 to 11 are not kept)"
    assert lines[2].startswith("Version 12: ")
    assert lines[-1].startswith("Version 61: ")


def test_list_applies_filters(cli: Cli, queue: Queue) -> None:
    expired, _ = queue.submit("fax"), queue.submit("fax")
    queue.mark_expired(expired.id)
    queue.cancel(queue.submit("letter").id)

    result = cli("list", "--status", "EXPIRED", "--type", "fax")

    assert result.exit_code == 0
    rows = [line.split("\t") for line in result.stdout.splitlines()]
    assert [row[:3] for row in rows] == [[expired.id, "expired", "fax"]]


def test_list_never_shows_payloads_or_error_messages(cli: Cli, queue: Queue) -> None:
    worker = Worker(queue)

    @worker.task("login")
    def login(input: dict[str, str]) -> None:
        raise ValueError(f"wrong password {input['password']}")

    queue.submit("login", {"password": "s3cr3t"}, max_retries=0)
    worker.drain()

    assert "failed" in cli("list").stdout
    assert "s3cr3t" not in cli("list").output + cli("list", "--json").output


def test_list_says_when_default_limit_truncates_results(cli: Cli, queue: Queue) -> None:
    queue.submit_many([("a", n) for n in range(120)])

    first = cli("list")
    two = cli("list", "--limit", "2", "--json")
    every = cli("list", "--all")
    exact = cli("list", "--limit", "120")

    assert len(first.stdout.splitlines()) == 50
    assert "Showing only the first" in first.stderr
    assert len(json.loads(two.stdout)) == 2
    assert len(every.stdout.splitlines()) == len(exact.stdout.splitlines()) == 120
    assert two.stderr == every.stderr == exact.stderr == ""


def test_list_reads_every_page(cli: Cli, queue: Queue, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("store.base", "store.sqlite.store", "client.query.candidates"):
        monkeypatch.setattr(f"buquet.{module}.PAGE", 20)
    past = queue.now() - timedelta(minutes=1)
    queue.submit_many([("a", None) for _ in range(45)], batch_size=1, expires_at=past)
    assert cli("sweep").exit_code == 0

    result = cli("list", "--status", "expired", "--all", "--json")

    assert len({task["id"] for task in json.loads(result.stdout)}) == 45


def test_cancel_shows_what_became_of_the_task(cli: Cli, queue: Queue) -> None:
    task = queue.submit("a")

    result = cli("cancel", task.id)

    assert result.exit_code == 0
    assert result.stdout.startswith(f"{task.id}\tcancelled\ta\t")
    assert queue.get(task.id).status is TaskStatus.CANCELLED


def test_cancel_of_a_running_task_says_that_it_is_a_request(cli: Cli, queue: Queue) -> None:
    begun, go_on = threading.Event(), threading.Event()
    worker = Worker(queue, threads=1)

    @worker.task("long")
    def wait(input: Any) -> None:
        begun.set()
        go_on.wait(30)

    task = queue.submit("long")
    thread = threading.Thread(target=lambda: worker.run(burst=True))
    thread.start()
    begun.wait(30)
    result = cli("cancel", task.id)
    go_on.set()
    thread.join()

    assert result.exit_code == 0
    assert result.stdout.startswith(f"{task.id}\trunning\tlong\t")
    assert "its handler was asked to stop" in result.stderr
    assert "cancel_requested: yes" in cli("status", task.id).stdout


def test_status_shows_how_far_a_failed_task_got(cli: Cli, queue: Queue) -> None:
    worker = Worker(queue)

    @worker.task("import")
    def give_up(input, context):
        context.report_progress(0.4, "row 400", data=400)
        raise OSError

    task = queue.submit("import", max_retries=0)
    worker.drain()

    assert "\nprogress: 40% row 400 (" in cli("status", task.id).stdout
    shown = json.loads(cli("status", task.id, "--json").stdout)
    assert (shown["progress"], shown["last_progress"]["data"]) == (None, 400)


def test_status_shows_the_progress_of_a_running_task(cli: Cli, queue: Queue) -> None:
    worker = Worker(queue, threads=1)
    shown: list[Any] = []

    @worker.task("long")
    def count(input: Any, context: Any) -> None:
        shown.append(json.loads(cli("status", context.task.id, "--json").stdout)["progress"])
        context.report_progress(0.4, "rows 400\x1b[2J of 1000")
        assert worker._run is not None
        worker._run.heartbeat.beat()
        shown.append(json.loads(cli("status", context.task.id, "--json").stdout)["progress"])
        shown.append(cli("status", context.task.id).stdout)

    task = queue.submit("long")
    worker.drain()

    nothing, as_json, lines = shown
    assert nothing is None
    assert (as_json["fraction"], as_json["at"][-1]) == (0.4, "Z")
    assert "\nprogress: 40% rows 400\\x1b[2J of 1000 (" in lines
    assert "progress:" not in cli("status", task.id).stdout


def test_cancel_by_type_cancels_all_of_it_and_tells_how_many(cli: Cli, queue: Queue) -> None:
    tasks = queue.submit_many([("a", 1), ("a", 2), ("b", 3)])

    result = cli("cancel", "--type", "a")

    assert result.exit_code == 0
    assert result.stdout == "2 tasks cancelled; 0 running asked to stop.\n"
    statuses = [queue.get(task.id).status for task in tasks]
    assert statuses == [TaskStatus.CANCELLED, TaskStatus.CANCELLED, TaskStatus.PENDING]


def test_cancel_dry_run_previews_and_changes_nothing(cli: Cli, queue: Queue) -> None:
    task = queue.submit("a")

    told = cli("cancel", "-t", "a", "--dry-run").stdout
    found = json.loads(cli("cancel", "-t", "a", "--dry-run", "--json").stdout)

    assert told == "1 task would be cancelled; 0 running would be asked to stop.\n"
    assert (found["dry_run"], found["cancelled"]) == (True, [task.id])
    assert queue.get(task.id).status is TaskStatus.PENDING


def test_replay_makes_a_cancelled_task_pending_with_a_new_deadline(
    cli: Cli, queue: Queue, url: str
) -> None:
    with connect(url, clock=FakeClock()) as earlier:
        task = earlier.submit("a", ttl_seconds=60)
        earlier.cancel(task.id)

    refused = cli("replay", task.id)
    allowed = cli("replay", task.id, "--ttl", "1h")

    assert (refused.exit_code, allowed.exit_code) == (4, 0)
    assert "pass a new one" in refused.stderr
    assert queue.get(task.id).status is TaskStatus.PENDING


def test_resubmit_prints_the_id_of_a_new_task_like_the_expired_one(cli: Cli, queue: Queue) -> None:
    old = queue.submit("a", {"n": 1}, ttl_seconds=0, priority=5)
    queue.mark_expired(old.id)

    result = cli("resubmit", old.id, "--ttl", "1h")

    new = queue.get(result.stdout.strip())
    assert (new.input, new.priority, new.status) == ({"n": 1}, 5, TaskStatus.PENDING)
    assert new.id != old.id


@pytest.mark.parametrize(("flags", "seconds"), [((), 5), (("--timeout", "10m"), 600)])
def test_resubmit_keeps_the_stored_timeout_unless_given_another(
    cli: Cli, queue: Queue, flags: tuple[str, ...], seconds: int
) -> None:
    queue.cancel(queue.submit("a", timeout_seconds=5).id)

    cli("resubmit", "--status", "cancelled", *flags)

    assert [copy.timeout_seconds for copy in queue.list("pending")] == [seconds]


def test_archive_takes_a_task_out_of_the_list_of_expired_ones(cli: Cli, queue: Queue) -> None:
    task = queue.submit("a")
    queue.mark_expired(task.id)

    assert cli("archive", task.id).exit_code == 0

    assert cli("list", "--status", "expired").stdout == ""
    assert cli("list", "--status", "archived").stdout.startswith(task.id)


def test_one_of_many_that_can_not_be_changed_does_not_stop_the_rest(cli: Cli, queue: Queue) -> None:
    first, second = queue.submit("a"), queue.submit("a")

    result = cli("cancel", first.id, "00000000-0000-0000-0000-000000000000", second.id, "--json")

    assert result.exit_code == 1
    assert [each["id"] for each in json.loads(result.stdout)] == [first.id, second.id]
    assert result.stderr.startswith("buquet: There is no task")


# --- many ids


def test_ids_are_read_from_stdin(cli: Cli, queue: Queue) -> None:
    tasks = queue.submit_many([("a", n) for n in range(3)])
    queue.cancel_many(task.id for task in tasks)
    piped = "\n".join(task.id for task in tasks[:2])

    result = cli("replay", "-", tasks[2].id, input=piped)

    assert result.exit_code == 0
    assert [line.split("\t")[0] for line in result.stdout.splitlines()] == [t.id for t in tasks]
    assert {queue.get(task.id).status for task in tasks} == {TaskStatus.PENDING}


def test_a_list_can_be_piped_on_as_it_is(cli: Cli, queue: Queue) -> None:
    """Other fields are no ids, even if they look like the first digits of one."""
    task = queue.submit("feed")
    other = "feed" + queue.submit("other").id[4:]

    result = cli("cancel", "-", input=cli("list", "--type", "feed").stdout + f"\n{other} \n")

    assert queue.get(task.id).status is TaskStatus.CANCELLED
    assert result.stderr == f"buquet: There is no task '{other}' in this queue.\n"


@pytest.mark.parametrize("command", ["cancel", "replay", "resubmit", "archive"])
def test_no_ids_on_stdin_are_no_error(cli: Cli, queue: Queue, command: str) -> None:
    queue.submit("a")

    for nothing in ("", "\n"):
        result = cli(command, "-", input=nothing)
        assert (result.exit_code, result.output) == (0, "")
    assert cli(command, "-", "--json", input="").stdout == "[]\n"


def test_the_list_of_failed_tasks_can_be_piped_into_replay(cli: Cli, queue: Queue) -> None:
    tasks = queue.submit_many([("a", n) for n in range(250)])
    queue.cancel_many(task.id for task in tasks)
    listed = cli("list", "-s", "cancelled", "--all").stdout
    ids = "".join(line.split("\t")[0] + "\n" for line in listed.splitlines())

    result = cli("replay", "-", "--json", input=ids)

    assert result.exit_code == 0
    assert len(json.loads(result.stdout)) == 250
    assert {task.status for task in queue.list()} == {TaskStatus.PENDING}


def test_resubmit_of_many_prints_their_new_ids_in_order(cli: Cli, queue: Queue) -> None:
    tasks = queue.submit_many([("a", n) for n in range(3)])
    queue.cancel_many(task.id for task in tasks)

    new = cli("resubmit", *(task.id for task in tasks)).stdout.split()

    assert [queue.get(task_id).input for task_id in new] == [0, 1, 2]


def test_an_expired_task_is_referred_to_resubmit(cli: Cli, queue: Queue) -> None:
    task = queue.submit("a")
    queue.mark_expired(task.id)

    result = cli("replay", task.id)

    assert result.exit_code == 4
    assert "Resubmit it with a new deadline." in result.stderr


# --- what a list and a status show


def test_comma_separated_statuses_are_rejected_with_a_hint(cli: Cli) -> None:
    told = cli("list", "--status", "failed,expired").stderr

    assert "'failed,expired' is more than one status. Repeat the option for each." in told


def test_list_takes_several_statuses(cli: Cli, queue: Queue) -> None:
    queue.submit("pending")
    queue.cancel(queue.submit("cancelled").id)
    queue.mark_expired(queue.submit("expired").id)

    shown = cli("list", "-s", "cancelled", "--status", "expired").stdout

    assert [line.split("\t")[1] for line in shown.splitlines()] == ["expired", "cancelled"]


def test_status_says_that_no_worker_has_a_handler_for_a_waiting_task(
    cli: Cli, queue: Queue
) -> None:
    write_heartbeat(queue)
    served, unserved = queue.submit("email"), queue.submit("emial")

    assert cli("status", served.id).stderr == ""
    assert cli("status", unserved.id).stderr == "No running worker has a handler for emial.\n"


def test_status_shows_the_lease_that_the_worker_has_renewed(cli: Cli, queue: Queue) -> None:
    task = queue.submit("email")
    claim_task(queue, task.id)
    until = queue.now() + timedelta(days=1)
    write_heartbeat(queue, running=(task.id,), lease_expires_at=until)

    shown = cli("status", task.id).stdout
    told = json.loads(cli("status", task.id, "--json").stdout)

    assert f"lease_expires_at: {until:%Y-%m-%dT%H:%M:%SZ} (in " in shown
    assert told["lease_expires_at"] == f"{until:%Y-%m-%dT%H:%M:%S.%fZ}"


def test_status_says_that_a_running_task_has_lost_its_worker(cli: Cli, queue: Queue) -> None:
    task = queue.submit("email")
    claim_task(queue, task.id)

    assert "lease expired" not in cli("status", task.id).stderr
    late = queue.submit("email")
    claim_task(queue, late.id, lease=timedelta(0))
    assert cli("status", late.id).stderr == (
        "Its worker's lease expired. Another worker will take over the task.\n"
    )


@pytest.mark.parametrize("command", ["status", "wait"])
def test_many_tasks_of_a_batch_are_read_together(
    cli: Cli, queue: Queue, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = [task.id for task in queue.submit_many([("a", n) for n in range(50)])]
    queue.cancel_many(ids)
    read: list[str] = []
    get = SqliteStore.get

    def note(store: SqliteStore, key: str, **more: Any) -> Any:
        read.append(key)
        return get(store, key, **more)

    monkeypatch.setattr(SqliteStore, "get", note)
    result = cli(command, "-", input="\n".join(ids))

    assert all(task_id in result.stdout for task_id in ids)
    assert len(read) <= 2


def test_resume_says_what_was_not_paused(cli: Cli, queue: Queue) -> None:
    queue.pause("email")

    assert cli("resume", "emial").stderr == "emial was not paused.\n"
    assert cli("resume", "email").stderr.startswith("email is resumed")
    assert cli("resume").stderr == "Nothing was paused.\n"
    assert json.loads(cli("resume", "--json").stdout) == {"resumed": None}


def test_pausing_unknown_type_suggests_checking_the_spelling(cli: Cli, queue: Queue) -> None:
    queue.submit("email")

    assert "Check the spelling." not in cli("pause", "email").stderr
    assert "Check the spelling." in cli("pause", "emial").stderr
