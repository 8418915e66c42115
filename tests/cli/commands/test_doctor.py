import json
import re
import sqlite3
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from botocore.exceptions import ConnectionClosedError, ReadTimeoutError
from rich.cells import cell_len
from rich.filesize import decimal

from buquet import Progress, Queue, Registry, connect
from buquet.cli.commands.doctor import examine_queue
from buquet.cli.doctor.store_checks import (
    Level,
    _check_bucket_settings,
    _check_conditional_deletes,
    examine_store,
)
from buquet.core.attempts import RecentAttempts, as_milliseconds
from buquet.store import walk
from buquet.testing import FakeClock
from buquet.version import VERSION
from tests.cli.terminal import on_terminal, without_colours
from tests.support.broken_stores import CarelessStore, RevivesWhatWasDeleted, WritesAfterItsTest
from tests.support.s3_servers import S3Server
from tests.support.stub import ENDPOINT, Answer, Stub, error
from tests.support.workers import RUNNING_TASK_ID, write_heartbeat

Cli = Callable[..., Any]


def levels(result: Any) -> dict[str, str]:
    rows = (line.split("\t") for line in result.stdout.splitlines())
    return {check: level for level, check, _ in rows}


def test_healthy_queue_passes_and_is_unchanged(cli: Cli, queue: Queue) -> None:
    queue.submit("email")
    write_heartbeat(queue, version=VERSION)
    before = list(walk(queue.store, ""))

    result = cli("doctor")

    assert result.exit_code == 0
    assert set(levels(result).values()) == {"ok"}
    assert {"file", "disk", "write-ahead log", "conditional writes"} <= levels(result).keys()
    assert not {"doorbell", "notifications"} & levels(result).keys()
    assert list(walk(queue.store, "")) == before


def test_the_advice_for_stale_entries_removes_them(cli, queue):
    task = queue.submit("email", delay=3600)
    (entry,) = queue.store.list("ready/")
    queue.cancel(task.id)
    queue.store.put(entry.key, b"")

    result = cli("doctor")
    cli(*re.search(r"are stale\. buquet (.*) removes them", result.stdout)[1].split())

    assert levels(result)["index"] == "ok"  # they also occur without a crash
    assert "No stale entries" in cli("doctor").stdout


def test_the_advice_for_tasks_without_an_entry_restores_it(cli, queue):
    queue.submit("email", unique="welcome")
    queue.store.delete([each.key for each in queue.store.list("ready/")])

    advice = re.search(r"warn.* 1 unfinished batch .* run buquet (.*)\.", cli("doctor").stdout)
    cli(*advice[1].split())

    assert levels(cli("doctor"))["index"] == "ok"
    assert queue.stats().unfinished["email"].ready == 1


def test_warns_about_missing_workers_waiting_tasks_and_pauses(
    cli: Cli, queue: Queue, url: str
) -> None:
    with connect(url, clock=FakeClock(queue.now() - timedelta(hours=1))) as earlier:
        earlier.submit("fax")
        earlier.submit("mail", delay=1)
    queue.pause("fax")

    result = cli("doctor", "--json")

    warnings = {
        each["check"]: each["text"] for each in json.loads(result.stdout) if each["level"] == "warn"
    }
    assert result.exit_code == 0
    assert warnings.keys() == {"workers", "due tasks", "pauses"}
    assert "of type mail" in warnings["due tasks"]
    assert "more workers" not in warnings["due tasks"]
    write_heartbeat(queue, task_types=("mail",))
    assert "Start more workers" in cli("doctor").stdout


@pytest.mark.parametrize(
    ("pause", "told"),
    [
        ({"task_type": "email"}, "overdue or paused tasks"),
        ({"queue_name": "default"}, "overdue or paused tasks"),
        ({}, "overdue or paused tasks"),
        (None, "It waits for its limit."),
    ],
)
def test_more_workers_are_not_advised_for_tasks_that_they_could_not_start(queue, url, pause, told):
    with connect(url, clock=FakeClock(queue.now() - timedelta(hours=1))) as earlier:
        earlier.submit("email")
    write_heartbeat(
        queue, held_back=() if pause is not None else ("email",), queue_by_type={"email": "default"}
    )
    if pause is not None:
        queue.pause(**pause)

    [text] = [each.text for each in examine_queue(queue) if each.check == "due tasks"]

    assert told in text
    assert "workers" not in text


def test_a_task_type_that_no_worker_has_a_handler_for_is_warned_of(cli: Cli, queue: Queue) -> None:
    write_heartbeat(queue)
    queue.submit("email")
    queue.submit("emial")

    result = cli("doctor")

    assert levels(result)["handlers"] == "warn"
    assert "No running worker handles emial." in result.stdout


def test_a_file_that_is_not_there_fails_and_is_not_made(cli: Cli, tmp_path: Path) -> None:
    path = tmp_path / "typo.db"

    result = cli("doctor", "--url", f"sqlite:///{path}")

    assert (result.exit_code, levels(result)) == (1, {"file": "fail"})
    assert not path.exists()


def test_checks_each_bucket_permission_and_leaves_no_objects(
    process: Cli, seaweed: S3Server
) -> None:
    url = seaweed.url()

    result = process("doctor", "--url", url, env=seaweed.env)

    found = levels(result)
    assert result.returncode == 0
    for right in ("GetObject", "ListBucket", "PutObject", "DeleteObject"):
        assert found[f"s3:{right}"] == "ok"
    for check in ("credentials", "clock", "region", "conditional writes", "conditional deletes"):
        assert found[check] == "ok"
    assert list(walk(seaweed.store(url.rpartition("/")[2]), "")) == []


def test_a_store_that_can_not_be_pruned_is_warned_of() -> None:
    store = CarelessStore(RevivesWhatWasDeleted())

    deletes, updates = _check_conditional_deletes(store)

    assert (deletes.level, updates.level) == (Level.WARN, Level.WARN)
    assert "pruning stays disabled" in deletes.text
    assert "created a missing object" in updates.text
    assert list(walk(store, "")) == []


def test_fails_if_two_conflicting_writes_both_succeed(monkeypatch) -> None:
    monkeypatch.setattr("buquet.store.check.RACE_SECONDS", 60)
    queue = Queue(WritesAfterItsTest("if_match"))

    [finding] = examine_queue(queue)

    assert finding.level is Level.FAIL
    assert "competing writes" in finding.text


def test_wrong_credentials_fail(process: Cli, seaweed: S3Server) -> None:
    env = seaweed.env | {"AWS_SECRET_ACCESS_KEY": "wrong"}

    result = process("doctor", "--url", seaweed.url(), env=env)

    assert result.returncode == 1
    assert "fail" in levels(result).values()


DAYS = "<Expiration><Days>7</Days></Expiration>"
MARKERS = "<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>"
VERSIONS = (
    "<NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration>"
)
TAG = "<Tag><Key>kind</Key><Value>log</Value></Tag>"


@pytest.mark.parametrize(
    ("rule", "check", "level"),
    [
        (f"<Filter><Prefix>shop/tasks/</Prefix></Filter>{DAYS}", "lifecycle", "warn"),
        (f"<Filter><Prefix>shop/ready/2</Prefix></Filter>{DAYS}", "lifecycle", "fail"),
        (f"<Filter><And><Prefix>shop/</Prefix></And></Filter>{DAYS}", "lifecycle", "fail"),
        (f"<Prefix></Prefix>{DAYS}", "lifecycle", "fail"),
        (f"<Prefix>other/</Prefix>{DAYS}", "lifecycle", "ok"),
        ("<Expiration><Date>2030-01-01T00:00:00Z</Date></Expiration>", "lifecycle", "fail"),
        (MARKERS + VERSIONS, "lifecycle", "ok"),
        (f"<Filter>{TAG}</Filter>{DAYS}", "lifecycle", "ok"),
        (f"<Filter><And><Prefix>shop/</Prefix>{TAG}</And></Filter>{DAYS}", "lifecycle", "ok"),
        (MARKERS + VERSIONS, "versions", "ok"),
        (f"<Prefix>other/</Prefix>{VERSIONS}", "versions", "warn"),
    ],
)
def test_lifecycle_rule_is_rated_by_its_effect_on_this_queue(rule, check, level):
    enabled = "<Status>Enabled</Status>"
    versioning = f"<VersioningConfiguration>{enabled}</VersioningConfiguration>"
    rules = f"<LifecycleConfiguration><Rule>{enabled}{rule}</Rule></LifecycleConfiguration>"
    stub = Stub(Answer(200, versioning.encode()), Answer(200, rules.encode()))

    found = {each.check: each.level for each in _check_bucket_settings(stub.store(prefix="shop"))}

    assert found[check] == level


def on(prefix, action):
    return f"<Filter><Prefix>shop/{prefix}</Prefix></Filter>{action}"


def move(storage_class):
    return f"<Transition><Days>30</Days><StorageClass>{storage_class}</StorageClass></Transition>"


def findings(rules, versioning="Enabled"):
    """Check a bucket with these rules, or with this response in their place."""
    status = f"<VersioningConfiguration><Status>{versioning}</Status></VersioningConfiguration>"
    if isinstance(rules, list):
        body = "".join(f"<Rule><Status>Enabled</Status>{rule}</Rule>" for rule in rules)
        rules = Answer(200, f"<LifecycleConfiguration>{body}</LifecycleConfiguration>".encode())
    store = Stub(Answer(200, status.encode()), rules).store(prefix="shop")
    return list(_check_bucket_settings(store))


def said(found, check):
    return "\n".join(f"{each.level} {each.text}" for each in found if each.check == check)


ENDED_ONES = [on(folder, DAYS) for folder in ("tasks/", "payloads/", "ended/", "journal/")]
KEEPS_FIVE = VERSIONS.replace(
    "</NoncurrentDays>", "</NoncurrentDays><NewerNoncurrentVersions>5</NewerNoncurrentVersions>"
)
ONLY_LARGE = "<Filter><ObjectSizeGreaterThan>1000</ObjectSizeGreaterThan></Filter>"


@pytest.mark.parametrize(
    ("rules", "check", "words"),
    [
        ([VERSIONS], "versions", "warn .*delete markers"),
        ([VERSIONS, on("tasks/", MARKERS)], "versions", "warn .*delete markers.*ready/"),
        ([VERSIONS, MARKERS.replace("true", "false")], "versions", "warn .*delete markers"),
        ([MARKERS, on("tasks/", VERSIONS)], "versions", "warn .*old versions.*ready/"),
        ([MARKERS, on("ready/2", VERSIONS)], "versions", "warn .*old versions.*ready/"),
        ([MARKERS, KEEPS_FIVE], "versions", "warn .*old versions"),
        ([MARKERS, VERSIONS.replace("1", "7")], "versions", "ok .*unless Object Lock"),
        ([MARKERS, VERSIONS.replace("1", "8")], "versions", "warn .*old versions .*week"),
        ([MARKERS, VERSIONS.replace("1", "365"), on("", VERSIONS)], "versions", "ok"),
        ([MARKERS, ONLY_LARGE + VERSIONS], "versions", "warn .*old versions"),
        ([on("", MARKERS), on("", VERSIONS), *ENDED_ONES], "versions", "ok"),
        (ENDED_ONES, "lifecycle", "ok"),
        (ENDED_ONES[:1], "lifecycle", "warn .*payloads/, ended/"),
        (ENDED_ONES[:2], "lifecycle", "warn .*ended/"),
        (ENDED_ONES[:3], "lifecycle", "warn .*journal/"),
        (ENDED_ONES[1:], "lifecycle", "warn .*tasks/"),
        ([*ENDED_ONES, on("payloads/", DAYS.replace("7", "1"))], "lifecycle", "warn .*same"),
        ([on("schedules/", DAYS)], "lifecycle", "warn .*schedules/"),
        ([on("control", DAYS)], "lifecycle", "warn .*control.json"),
        ([move("DEEP_ARCHIVE")], "lifecycle", "fail .*DEEP_ARCHIVE"),
        ([on("tasks/", move("GLACIER"))], "lifecycle", "warn .*GLACIER"),
        ([on("payloads/", move("DEEP_ARCHIVE"))], "lifecycle", "warn .*DEEP_ARCHIVE"),
        ([move("GLACIER_IR"), move("STANDARD_IA")], "lifecycle", "ok"),
        ([ONLY_LARGE + DAYS], "lifecycle", "fail .*have not started"),
        ([ONLY_LARGE.replace("1000", str(10**9)) + move("GLACIER") + DAYS], "lifecycle", "ok"),
        ([on("reports/", move("DEEP_ARCHIVE") + DAYS)], "lifecycle", "ok"),
    ],
)
def test_missing_or_harmful_lifecycle_rules_are_reported(rules, check, words):
    assert re.fullmatch(f"{words}.*", said(findings(rules), check))


def test_a_bucket_with_suspended_versioning_still_collects_delete_markers():
    found = findings(error(404, "NoSuchLifecycleConfiguration"), "Suspended")

    assert re.fullmatch("warn .*delete markers.*", said(found, "versions"))


def test_unreadable_lifecycle_rules_are_not_reported_as_missing():
    found = findings(error(403, "AccessDenied"))

    assert re.fullmatch("warn .*could not be read.*", said(found, "versions"))
    assert said(found, "lifecycle") == ""


@pytest.mark.parametrize(
    "failure",
    [
        ConnectionClosedError(endpoint_url=ENDPOINT),
        ReadTimeoutError(endpoint_url=ENDPOINT),
        error(503, "SlowDown"),
        Answer(200, b"<LifecycleConfiguration><Ru"),
    ],
)
def test_settings_that_the_store_fails_to_send_are_named(failure):
    found = list(_check_bucket_settings(Stub(failure).store()))

    assert re.fullmatch("warn .*could not be read.*", said(found, "bucket settings"))


def test_a_sqlite_that_is_too_old_fails(cli, queue, monkeypatch):
    queue.submit("email")
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 19, 3))

    result = cli("doctor")

    assert (result.exit_code, levels(result)["SQLite version"]) == (1, "fail")
    assert "3.24" in result.stdout


@pytest.mark.parametrize(("version", "is_named"), [((3, 51, 2), True), ((3, 51, 3), False)])
def test_a_sqlite_with_the_wal_reset_bug_is_named(cli, queue, monkeypatch, version, is_named):
    queue.submit("email")
    monkeypatch.setattr(sqlite3, "sqlite_version_info", version)

    assert ("WAL-reset bug" in cli("doctor").stdout) is is_named


@pytest.mark.parametrize("width", [80, 200])
def test_findings_are_broken_between_words_on_a_terminal(
    environment: dict[str, str], queue: Queue, width: int
) -> None:
    queue.submit("a")

    lines = without_colours(on_terminal(environment, "doctor", width=width)).splitlines()

    assert any(line.startswith("warn  workers: No workers are running") for line in lines)
    assert max(map(cell_len, lines)) <= width


@pytest.mark.parametrize("kind", ["virtiofs", "fakeowner"])
def test_a_folder_that_docker_desktop_shares_gets_a_warning(kind, tmp_path, monkeypatch) -> None:
    (tmp_path / "mounts").write_text(f"host / {kind} rw 0 0")
    monkeypatch.setattr("buquet.store.sqlite.disk.MOUNTS", tmp_path / "mounts")
    with connect(path=tmp_path / "shared.db") as queue:
        queue.submit("job")

        [disk] = [finding for finding in examine_store(queue.store) if finding.check == "disk"]

    assert disk.level == "warn"
    assert "named volume" in disk.text


def test_the_size_of_a_file_includes_its_write_ahead_log(queue):
    queue.submit("email", "x" * 500_000)
    path = queue.store.path
    size = path.stat().st_size + Path(f"{path}-wal").stat().st_size

    assert f"is {decimal(size)}, including" in str(next(iter(examine_store(queue.store))))


def test_warns_if_no_worker_serves_the_queue_chosen_by_a_call(cli, queue):
    tasks = Registry()
    notify = tasks.task("email", other_queues=["bulk"])(lambda: None)
    tasks.bind(queue)
    notify.submit()
    write_heartbeat(queue)
    assert levels(cli("doctor"))["handlers"] == "ok"

    notify.using(queue_name="bulk").submit()

    assert "No running worker handles email in queue bulk." in cli("doctor").stdout


def stall(queue, seconds, **changes):
    running = [f"{RUNNING_TASK_ID[:-1]}{number}" for number in range(8)]
    names = dict.fromkeys(running, "email") | {running[0]: "export"}
    since = queue.now() - timedelta(seconds=seconds)
    write_heartbeat(
        queue, running=running, names=names, stalled_since=since, version=VERSION, **changes
    )


def test_hung_threads_are_named_and_more_workers_are_not_advised(cli, queue, url):
    with connect(url, clock=FakeClock(queue.now() - timedelta(hours=1))) as earlier:
        earlier.submit("email")
    stall(queue, 3600)

    result = cli("doctor")

    assert (result.exit_code, levels(result)["threads"]) == (0, "warn")
    assert "7 by email, 1 by export" in result.stdout
    assert "more workers" not in result.stdout


@pytest.mark.parametrize("excuse", ["brief", "paused", "all paused", "not due", "other type"])
def test_busy_threads_warn_only_if_a_task_is_waiting_for_one(cli, queue, excuse):
    queue.submit("fax" if excuse == "other type" else "email", delay=99 * (excuse == "not due"))
    if excuse.endswith("paused"):
        queue.pause("email" if excuse == "paused" else None)
    stall(queue, 50 if excuse == "brief" else 3600)

    assert levels(cli("doctor"))["threads"] == "ok"


@pytest.mark.parametrize(
    ("workers", "minutes_ago", "told"),
    [
        (["." * 40 + "xxxxx"], 0, "5 of the last 10"),
        (["." * 40 + "xxx", "xx"], 0, "5 of the last 10"),
        (["x.." * 16], 0, "16 of the last 48"),
        (["xxxxx"], 14, "5 of the last 5"),
        (["xxxxx"], 16, None),
        (["xxxx"], 0, None),
        (["x" * 30 + "." * 9], 0, "30 of the last 39"),
        (["x" * 30 + "." * 10], 0, None),
        (["x...." * 10], 0, None),
        (["x" * 14 + "." * 36], 0, None),
    ],
)
def test_a_type_is_named_if_many_of_its_last_attempts_have_failed(
    cli, queue, workers, minutes_ago, told
):
    end = as_milliseconds(queue.now() - timedelta(minutes=minutes_ago))
    for number, outcomes in enumerate(workers):
        times = {
            mark: tuple(end - age for age, each in enumerate(reversed(outcomes)) if each == mark)
            for mark in "x."
        }
        attempts = (RecentAttempts("email", failed=times["x"], completed=times["."]),)
        write_heartbeat(queue, id=f"worker-{number}", attempts=attempts)

    result = cli("doctor")

    assert (result.exit_code, levels(result)["outcomes"]) == (0, "warn" if told else "ok")
    if told:
        assert f"{told} attempts of email have failed" in result.stdout
        assert cli(*re.search(r"run buquet (.*?)\. If", result.stdout)[1].split()).exit_code == 0


@pytest.mark.parametrize(
    ("reporting", "age", "level"), [(8, 5, "ok"), (7, 5, "warn"), (8, 90, "warn")]
)
def test_long_tasks_that_report_progress_are_not_reported_as_hung(
    cli, queue, reporting, age, level
):
    queue.submit("email")
    report = Progress(0.5, "", queue.now() - timedelta(seconds=age))
    stall(
        queue,
        3600,
        progress={f"{RUNNING_TASK_ID[:-1]}{number}": report for number in range(reporting)},
    )

    assert levels(cli("doctor"))["threads"] == level


def test_without_a_worker_nothing_is_said_about_outcomes_or_threads(cli, queue):
    queue.submit("email")

    assert not levels(cli("doctor")).keys() & {"outcomes", "threads"}


def test_schedule_in_an_unknown_time_zone_is_reported(cli: Cli, queue: Queue) -> None:
    queue.schedules.save("report", "email", cron="@yearly", timezone="Asia/Calcutta")
    (key,) = (each.key for each in walk(queue.store, "schedules/"))
    stored = queue.store.get(key)
    queue.store.delete([key])
    queue.store.put(key, stored.body.replace(b"Calcutta", b"Atlantis"))

    result = cli("doctor")

    assert levels(result)["schedules"] == "warn"
    assert re.search(r"schedules\t.*report.*Asia/Atlantis", result.stdout)
