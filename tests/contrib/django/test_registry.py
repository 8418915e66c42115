"""A Django site without `django.tasks`: its own functions, its transactions, its commands."""

from collections.abc import Iterator
from datetime import timedelta
from io import StringIO
from pathlib import Path

import pytest
from django.conf import settings
from django.core.management import CommandError, call_command
from django.db import connections, transaction
from django.test import TestCase, override_settings
from django.utils import timezone, translation

from buquet import InvalidOptions, InvalidPayload, Queue, Task, TaskStatus
from buquet.contrib.django import get_queue, submit_on_commit, tasks
from buquet.contrib.django.backend import BuquetBackend
from buquet.contrib.django.worker import make_worker
from buquet.store.journal import Journal
from buquet.testing import FakeClock
from tests.contrib.django.project.outbox import as_in_test_case, outbox_migrated
from tests.contrib.django.project.settings import BACKEND
from tests.contrib.django.project.shop.tasks import DONE, add, note, render, thumbnail
from tests.support.workers import claim_task


@pytest.fixture(autouse=True)
def queue(clock: FakeClock) -> Iterator[Queue]:
    DONE.clear()
    options = {"url": "memory:", "clock": clock}
    names = ["default", "mail"]
    with override_settings(
        TASKS={"default": {"BACKEND": BACKEND, "QUEUES": names, "OPTIONS": options}}
    ):
        yield get_queue()


def run(*arguments: str) -> list[str]:
    """Run a command of manage.py; return the lines that it writes."""
    out = StringIO()
    call_command(*arguments, stdout=out)
    return out.getvalue().splitlines()


# --- plain functions


def test_a_plain_function_is_submitted_to_the_queue_of_the_site(queue: Queue) -> None:
    task = thumbnail.submit(7, width=80)
    assert task.max_retries == 1

    make_worker(check=False).drain()

    assert queue.get(task.id).result() == {"image": 7, "width": 80}


# --- transactions


def test_submit_on_commit_stores_task_under_the_returned_id(
    queue: Queue,
) -> None:
    with transaction.atomic():
        task_id = submit_on_commit(thumbnail.prepare(7))
        assert not list(queue.list())

    assert queue.get(task_id).status is TaskStatus.PENDING
    make_worker(check=False).drain()
    assert queue.get(task_id).result() == {"image": 7, "width": 120}


class AuditingBackend(BuquetBackend):
    def enqueue(self, task, args, kwargs):
        return super().enqueue(task.using(headers={"audited": "yes"}), args, kwargs)


def test_a_commit_goes_through_the_enqueue_of_a_subclass(monkeypatch) -> None:
    monkeypatch.setattr("tests.contrib.Auditing", AuditingBackend, raising=False)
    backend = {"BACKEND": "tests.contrib.Auditing", "OPTIONS": {"url": "memory:"}}
    with override_settings(TASKS={"default": backend}):
        task_id = submit_on_commit(note.prepare(1))

        assert get_queue().get(task_id).headers == {"audited": "yes"}


def test_after_a_rollback_there_is_no_task(queue: Queue) -> None:
    with transaction.atomic():
        submit_on_commit(thumbnail.prepare(7))
        transaction.on_commit(lambda: note.enqueue(1))
        transaction.set_rollback(True)

    assert list(queue.list()) == []


def test_submit_on_commit_outside_transaction_stores_immediately(queue: Queue) -> None:
    task_id = submit_on_commit(("send", {"to": 1}, {"priority": 5}))

    assert queue.get(task_id).priority == 5


def test_submit_on_commit_follows_the_named_database(queue: Queue) -> None:
    with transaction.atomic():
        with transaction.atomic(using="other"):
            task_id = submit_on_commit(thumbnail.prepare(7), using="other")
        assert queue.get(task_id).status is TaskStatus.PENDING


def test_invalid_submit_is_rejected_before_the_commit(queue: Queue) -> None:
    with transaction.atomic():
        with pytest.raises(InvalidPayload):
            submit_on_commit(("send", {1, 2}))
        with pytest.raises(InvalidOptions, match="ttl"):
            submit_on_commit(("send", 1, {"ttl": -1}))
        with pytest.raises(InvalidOptions, match="key must be"):
            submit_on_commit(("send", 1, {"unique": 7}))
        with pytest.raises(TypeError, match=r"takes what prepare returns, not <task .*thumbnail>"):
            submit_on_commit(thumbnail)

    assert list(queue.list()) == []


# --- tests of a site


class TestOfASite(TestCase):
    """As the users of Django write them."""

    databases = frozenset({"default", "other"})

    def test_on_commit_task_runs_with_captured_callbacks(self) -> None:
        with self.captureOnCommitCallbacks(execute=True) as callbacks:
            with transaction.atomic():
                task_id = submit_on_commit(thumbnail.prepare(7))
            assert list(get_queue().list()) == []

        assert len(callbacks) == 1
        make_worker(check=False).drain()
        assert get_queue().get(task_id).result() == {"image": 7, "width": 120}


def test_in_immediate_mode_tasks_have_run_when_they_have_been_submitted() -> None:
    at_once = {"BACKEND": BACKEND, "OPTIONS": {"url": "memory:", "immediate": True}}
    with override_settings(TASKS={"default": at_once}), as_in_test_case():
        assert thumbnail.submit(7).result() == {"image": 7, "width": 120}
        assert add.enqueue(1, 2).return_value == 3
        assert transaction.get_connection().in_atomic_block


def test_a_task_leaves_neither_its_language_nor_its_time_zone_to_the_next(queue: Queue) -> None:
    worker = make_worker(check=False)

    @worker.task("speak")
    def speak(language: str) -> list[str]:
        found = [translation.get_language(), timezone.get_current_timezone_name()]
        translation.activate(language)
        timezone.activate("Europe/Paris")
        return found

    spoken = [queue.submit("speak", language) for language in ("de", "fr")]
    with translation.override("nl"):
        worker.drain()
        assert translation.get_language() == "nl"

    assert [queue.get(each.id).output for each in spoken] == [["en-us", "America/Chicago"]] * 2


def test_in_development_a_task_sees_the_templates_as_they_are_now(tmp_path: Path) -> None:
    template = tmp_path / "mail.txt"
    engine = settings.TEMPLATES[0] | {"DIRS": [tmp_path]}
    with override_settings(DEBUG=True, TEMPLATES=[engine]):
        worker = make_worker(check=False)
        for text in ("Hello", "Good morning"):
            template.write_text(text)
            render.submit("mail.txt")
            worker.drain()

    assert DONE == ["Hello", "Good morning"]


# --- commands


def test_a_worker_runs_what_is_due_and_counts_it() -> None:
    add.enqueue(1, 2)
    thumbnail.submit(7)
    note.using(queue_name="mail").enqueue("mail")

    lines = run("buquet_worker", "--queue-name=mail", "--burst", "--threads=2")
    assert lines[0] == "Serving django:mail from memory:."
    assert lines[1:] == ["claimed: 1", "completed: 1", "left for later: 0"]

    lines = run("buquet_worker", "--burst", "--threads=1", "--max-tasks=1")
    assert "django:default" in lines[0]
    assert "shop.tasks.thumbnail" in lines[0]
    assert "completed: 1" in lines

    assert "left for later: 0" in run("buquet_worker", "--burst", "--max-time=1m")


def test_a_worker_takes_the_options_of_the_command_line_of_buquet(tmp_path: Path) -> None:
    add.enqueue(1, 2)
    health = tmp_path / "health"

    lines = run("buquet_worker", "--burst", "--types=shop.report", f"--health-file={health}")

    assert lines[0] == "Serving shop.report from memory:."
    assert "completed: 1" not in lines
    assert health.exists()


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (["buquet_worker", "--backend=none"], "TASKS['none'] is not a BuquetBackend"),
        (["buquet_worker", "--queue-name=post"], "Configured queues: default, mail"),
        (["buquet_worker", "--threads=0"], "--threads: '0' is not an integer from 1"),
        (["buquet_worker", "--grace=soon"], "--grace: 'soon' is not a duration"),
        (["buquet_prune", "--older-than=soon"], "soon"),
        (["buquet_prune", "--older-than=1h"], "day"),
        (["buquet_prune", "--older-than=7d", "--status=done"], "done"),
        (["buquet_schedule", "enable"], "A schedule name is required"),
        (["buquet_schedule", "trigger", "none"], "no schedule 'none'"),
    ],
)
def test_command_error_is_reported_in_one_line(arguments: list[str], told: str) -> None:
    with pytest.raises(CommandError) as error:
        run(*arguments)

    assert told in str(error.value)
    assert "\n" not in str(error.value)


def test_a_site_without_tasks_is_told_where_to_declare_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tasks, "handlers", {})
    with override_settings(TASKS={}), pytest.raises(CommandError, match="has no tasks"):
        run("buquet_worker")


@pytest.mark.parametrize("command", ["buquet_sweep", "buquet sweep"])
@pytest.mark.parametrize(("is_bucket", "seconds"), [(False, 0), (True, 17.5)])
def test_only_on_a_bucket_a_sweep_waits_before_it_recovers_a_task(
    clock: FakeClock, queue: Queue, command: str, is_bucket: bool, seconds: float
) -> None:
    queue.ledger.journal = Journal(queue.store) if is_bucket else None
    task = thumbnail.submit(7, width=80)
    claim_task(queue, task.id, lease=timedelta(0))
    begun = clock.monotonic()

    run(*command.split())

    assert queue.get(task.id).lost_count == 1
    assert clock.monotonic() - begun == seconds


def test_late_tasks_are_swept_and_old_ones_pruned(clock: FakeClock, queue: Queue) -> None:
    late = add.using(ttl=timedelta(minutes=1)).enqueue(1, 2)
    clock.advance(minutes=2)
    assert "expired: 1" in run("buquet_sweep")

    late.refresh()
    assert late.status == "FAILED"
    clock.advance(days=8)
    old = ["buquet_prune", "--older-than=7d", "--status=expired,failed"]
    assert "tasks: 1" in run(*old, "--dry-run")
    assert len(list(queue.list("expired"))) == 1
    assert "tasks: 1" in run(*old)
    assert list(queue.list("expired")) == []


@pytest.mark.parametrize("age", ["7d", timedelta(days=7), 7 * 86400])
@pytest.mark.parametrize("status", [None, "cancelled,failed", ["cancelled"]])
def test_prune_takes_its_options_as_keywords(queue: Queue, age: object, status: object) -> None:
    queue.cancel(thumbnail.submit(7).id)
    queue.store.clock.advance(days=8)

    call_command("buquet_prune", older_than=age, status=status, stdout=StringIO())

    assert list(queue.list()) == []


def test_the_worker_takes_durations_as_text_in_keywords(queue: Queue) -> None:
    task = thumbnail.submit(7)

    with pytest.raises(CommandError, match="grace: 'soon'"):
        call_command("buquet_worker", burst=True, grace="soon")
    call_command("buquet_worker", burst=True, grace="10s", verbosity=0)

    assert queue.get(task.id).status == "completed"


def test_schedules_are_saved_listed_and_changed(
    queue: Queue, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run("buquet_schedule") == []
    assert "There are no schedules" in capsys.readouterr().err

    (line,) = run("buquet_schedule", "sync")
    assert line == "nightly\t0 3 * * *\t2100-01-01T03:00:00Z\tshop.report"
    assert run("buquet_schedule", "disable", "nightly") == ["nightly: disabled"]
    (task_id,) = run("buquet_schedule", "trigger", "nightly")
    assert queue.get(task_id).task_type == "shop.report"
    with pytest.raises(CommandError, match="use disable"):
        run("buquet_schedule", "delete", "nightly")
    queue.schedules.save("nightly", "shop.report", every=3600)
    assert run("buquet_schedule", "delete", "nightly") == ["nightly: deleted"]


@pytest.mark.parametrize(
    "command", ["sweep", "prune --older-than=7d", "worker --burst", "schedule sync"]
)
def test_verbosity_0_is_silent(command: str) -> None:
    assert run(*f"buquet_{command} -v0".split()) == []


def test_every_command_of_buquet_works_on_the_queue_of_the_site(queue: Queue) -> None:
    (task_id,) = run("buquet", "submit", "-t", thumbnail.task_type, "-i", '{"image_id": 7}')

    assert queue.get(task_id).input == {"image_id": 7}
    assert task_id in run("buquet", "list", "--status", "pending")[0]
    with pytest.raises(CommandError, match="exit code 2"):
        run("buquet", "list", "--status", "late")


def test_the_tables_of_a_site_can_be_dumped() -> None:
    with outbox_migrated():
        assert run("dumpdata", "buquet", "--all") == ["[]"]


def test_transaction_left_open_by_hook_does_not_affect_later_work(
    queue: Queue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    in_file = connections.settings["default"] | {"NAME": tmp_path / "site.db"}
    monkeypatch.setitem(connections.settings, "file", in_file)
    were_inside: list[bool] = []
    worker = make_worker(check=False)

    @worker.on_expired
    def enter(task: Task) -> None:
        were_inside.append(connections["file"].in_atomic_block)
        transaction.atomic(using="file").__enter__()

    queue.submit_many([("late", None)] * 2, ttl_seconds=0)
    worker.drain()

    assert were_inside == [False, False]


@pytest.mark.parametrize(
    ("url", "is_ignored"),
    [("sqlite:///other.db", True), ("memory:", False), ("sqlite:///exported.db", False)],
)
def test_a_check_warns_of_a_url_setting_that_has_no_effect(url, is_ignored, monkeypatch) -> None:
    monkeypatch.setenv("BUQUET_URL", "sqlite:///exported.db")
    warnings = StringIO()

    with override_settings(BUQUET_URL=url):
        call_command("check", fail_level="WARNING", stderr=warnings)

    assert ("buquet.I001" in warnings.getvalue()) == is_ignored
