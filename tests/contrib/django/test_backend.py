"""The backend for `django.tasks`, from enqueue to result."""

import asyncio
import logging
from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured, SuspiciousOperation
from django.core.management import call_command
from django.tasks import task_backends
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.test import override_settings

from buquet import ConfigurationError, Queue, TaskStatus, Worker, connect
from buquet.contrib.django import get_queue
from buquet.contrib.django.backend import BuquetBackend
from buquet.contrib.django.compat import InvalidTask, TaskResultDoesNotExist
from buquet.contrib.django.results import result_of
from buquet.contrib.django.site import get_queues
from buquet.contrib.django.worker import make_worker
from buquet.core.payload import Walk
from buquet.testing import FakeClock
from tests.contrib.django.project.settings import BACKEND
from tests.contrib.django.project.shop import tasks as shop
from tests.contrib.django.project.shop.tasks import DONE, add, add_later, give, look, note, order
from tests.support.values import NOON


def site(clock: FakeClock, queues: list[str] | None = None, **options: Any) -> dict[str, Any]:
    """TASKS with three backends: two share a store, and the third has one of its own."""
    store = {"url": "memory:", "clock": clock}
    names = ["default", "mail"] if queues is None else queues
    return {
        "default": {"BACKEND": BACKEND, "QUEUES": names, "OPTIONS": {**store, **options}},
        "hurried": {"BACKEND": BACKEND, "OPTIONS": {**store, "ttl": timedelta(minutes=1)}},
        "far": {"BACKEND": BACKEND, "OPTIONS": {"url": "memory:"}},
    }


@pytest.fixture(autouse=True)
def _settings(clock: FakeClock) -> Iterator[None]:
    DONE.clear()
    with override_settings(TASKS=site(clock)):
        yield


@pytest.fixture
def queue() -> Queue:
    return get_queue()


@pytest.fixture
def worker() -> Worker:
    return make_worker(check=False)


def test_a_function_is_enqueued_run_and_its_result_read(clock: FakeClock, worker: Worker) -> None:
    result = add.enqueue(2, two=3)
    assert (result.status, result.attempts, result.enqueued_at) == ("READY", 0, NOON)
    with pytest.raises(ValueError, match="not finished"):
        _ = result.return_value

    clock.advance(seconds=5)
    worker.drain()
    result.refresh()

    assert (result.status, result.return_value, result.errors) == ("SUCCESSFUL", 5, [])
    assert result.worker_ids == [worker.id]
    assert result.started_at == result.last_attempted_at == NOON + timedelta(seconds=5)
    assert add.get_result(result.id) == result
    assert (result.args, result.kwargs, result.backend) == ([2], {"two": 3}, "default")


def test_coroutines_are_enqueued_and_run(worker: Worker) -> None:
    result = asyncio.run(add_later.aenqueue(2, 3))
    worker.drain()

    assert asyncio.run(add_later.aget_result(result.id)).return_value == 5


def test_a_function_gets_its_context(worker: Worker) -> None:
    result = look.enqueue()
    worker.drain()
    result.refresh()

    assert result.return_value == [1, "RUNNING", result.id]


def test_a_failed_attempt_is_made_again_until_no_retries_are_left(
    clock: FakeClock, worker: Worker
) -> None:
    result = order.using(max_retries=1).enqueue("bread")
    worker.drain()
    result.refresh()

    assert (result.status, result.attempts) == ("READY", 1)
    (error,) = result.errors
    assert error.exception_class is shop.NoStock
    assert "Traceback" in error.traceback
    assert "tests/contrib/django/project/shop/tasks.py" in error.traceback
    assert "NoStock: no bread left" in error.traceback

    clock.advance(minutes=1)
    worker.drain()
    result.refresh()

    assert (result.status, result.attempts, len(result.errors)) == ("FAILED", 2, 1)
    assert result.started_at == NOON
    assert result.last_attempted_at == result.finished_at == NOON + timedelta(minutes=1)
    with pytest.raises(ValueError, match="failed"):
        _ = result.return_value


def test_non_retryable_error_fails_immediately(worker: Worker) -> None:
    refused, odd, fine = shop.refuse.enqueue(), give.enqueue("a set"), give.enqueue("a tuple")
    worker.drain()

    for each in (refused, odd, fine):
        each.refresh()
    assert [each.status for each in (refused, odd, fine)] == ["FAILED", "FAILED", "SUCCESSFUL"]
    assert odd.errors[0].exception_class is TypeError
    assert fine.return_value == ["a tuple", "bytes"]


def test_system_exit_only_fails_the_task(worker: Worker) -> None:
    result = shop.leave.using(max_retries=0).enqueue()
    worker.drain()
    result.refresh()

    assert result.status == "FAILED"
    assert result.errors[0].exception_class is SystemExit


@pytest.mark.usefixtures("_no_garbage_collection")
def test_a_coroutine_that_takes_too_long_is_cancelled_and_its_thread_goes_on(
    caplog: pytest.LogCaptureFixture,
) -> None:
    by_real_time = {"BACKEND": BACKEND, "OPTIONS": {"url": "memory:"}}
    with override_settings(TASKS={"default": by_real_time}):
        result = shop.linger.using(timeout_seconds=0.5, max_retries=0).enqueue()
        make_worker(check=False, threads=1).run(burst=True)
        result.refresh()

    assert DONE == ["cancelled"]
    assert result.errors[0].traceback.endswith("timeout: it ran for longer than 0.5 seconds.\n")
    assert "given up" not in caplog.text


@pytest.mark.parametrize(
    ("end", "reason"), [("cancel", "TaskCancelled"), ("mark_expired", "TaskExpired")]
)
def test_a_task_that_never_ran_has_failed_and_says_why(queue: Queue, end: str, reason: str) -> None:
    result = add.enqueue(1, 2)
    getattr(queue, end)(result.id)
    result.refresh()

    assert (result.status, result.attempts) == ("FAILED", 0)
    assert [error.exception_class.__name__ for error in result.errors] == [reason]


def test_priorities_and_times_are_kept(clock: FakeClock, worker: Worker) -> None:
    later = note.using(run_after=NOON + timedelta(hours=1)).enqueue("later")
    note.using(priority=-5).enqueue("last")
    first = note.using(priority=100).enqueue("first")
    worker.drain()
    assert DONE == ["first", "last"]

    clock.advance(hours=1)
    worker.drain()

    assert DONE == ["first", "last", "later"]
    assert note.get_result(first.id).task.priority == 100
    assert note.get_result(later.id).task.run_after == NOON + timedelta(hours=1)


def test_a_worker_serves_some_queue_names_or_all() -> None:
    note.enqueue("default")
    mail = note.using(queue_name="mail").enqueue("mail")

    make_worker(queue_names=["mail"], check=False).drain()
    assert DONE == ["mail"]
    assert note.get_result(mail.id).task.queue_name == "mail"

    make_worker(check=False).drain()
    assert DONE == ["mail", "default"]
    with pytest.raises(ConfigurationError, match=r"Unknown queue 'post'.*default, mail"):
        make_worker(queue_names=["post"])


def test_worker_requires_queue_names_if_backend_allows_any(clock: FakeClock) -> None:
    with override_settings(TASKS=site(clock, queues=[])):
        note.using(queue_name="anything").enqueue(1)

        with pytest.raises(ConfigurationError, match="Specify which"):
            make_worker()
        make_worker(queue_names=["anything"], check=False).drain()
    assert DONE == [1]


def test_backends_that_share_a_store_share_workers_but_no_results(
    clock: FakeClock, worker: Worker
) -> None:
    near = note.using(backend="hurried").enqueue("near")
    far = note.using(backend="far").enqueue("far")
    worker.drain()

    assert DONE == ["near"]
    near.refresh()
    assert (near.status, near.backend) == ("SUCCESSFUL", "hurried")
    for each in (near, far):
        with pytest.raises(TaskResultDoesNotExist):
            task_backends["default"].get_result(each.id)


def test_task_options_override_backend_options(clock: FakeClock) -> None:
    with override_settings(TASKS=site(clock, max_retries=7, ttl=timedelta(hours=1))):
        usual = add.enqueue(1, 2).id
        own = (
            add.using(ttl=timedelta(hours=2)).using(timeout_seconds=9, priority=3).enqueue(1, 2).id
        )
        one, two = get_queue().get(usual), get_queue().get(own)

    assert (one.max_retries, one.expires_at) == (7, NOON + timedelta(hours=1))
    assert (two.max_retries, two.expires_at) == (7, NOON + timedelta(hours=2))
    assert (two.timeout_seconds, two.priority) == (9, 3)


def test_only_one_equal_unique_task_is_unfinished_at_a_time(worker: Worker) -> None:
    unique = note.using(unique="one")
    first, again = unique.enqueue(1), unique.enqueue(1)
    other = add.using(unique="one").enqueue(1, 2)
    worker.drain()

    assert first.id == again.id != other.id
    assert unique.enqueue(1).id != first.id
    assert DONE == [1]


def test_each_signal_comes_once_with_the_result_as_it_is_then(
    clock: FakeClock, worker: Worker, caplog: pytest.LogCaptureFixture
) -> None:
    seen: list[Any] = []

    def receive(signal: Any, sender: Any, task_result: Any, **_: Any) -> None:
        stored = get_queue().get(task_result.id).status
        seen.append((signals[signal], sender, task_result.status, stored))

    signals = {task_enqueued: "enqueued", task_started: "started", task_finished: "finished"}
    for signal in signals:
        signal.connect(receive)
    try:
        note.enqueue("x" * 100_000)
        worker.drain()
        order.using(max_retries=1).enqueue("bread")
        with caplog.at_level(logging.ERROR):
            worker.drain()
            clock.advance(minutes=1)
            worker.drain()
    finally:
        for signal in signals:
            signal.disconnect(receive)

    pending, running = TaskStatus.PENDING, TaskStatus.RUNNING
    enqueued = ("enqueued", BuquetBackend, "READY", pending)
    started = ("started", BuquetBackend, "RUNNING", running)
    good = ("finished", BuquetBackend, "SUCCESSFUL", TaskStatus.COMPLETED)
    bad = ("finished", BuquetBackend, "FAILED", TaskStatus.FAILED)
    assert seen == [enqueued, started, good, enqueued, started, started, bad]
    package = BaseTaskBackend.__module__.removesuffix(".backends.base")
    # Django 6.0.0 logs a success with `exc_info=(None, None, None)`.
    (told,) = [each for each in caplog.records if each.name == package and any(each.exc_info or ())]
    assert told.exc_info is not None
    assert told.exc_info[0] is shop.NoStock


def test_a_function_that_is_gone_fails_its_tasks_and_no_others(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    gone, odd, fine = order.enqueue("bread"), look.enqueue(), add.enqueue(1, 2)
    monkeypatch.delattr(shop, "order")
    monkeypatch.setattr(shop, "look", "something else")
    worker.drain()

    fine.refresh()
    assert fine.return_value == 3
    with pytest.raises(ImportError, match="order"):
        gone.refresh()
    with pytest.raises(SuspiciousOperation, match=r"shop\.tasks\.look"):
        odd.refresh()


@pytest.mark.parametrize("result_id", ["", "123", "no-such-id", "0" * 32])
def test_an_id_without_a_task_is_refused(result_id: str) -> None:
    with pytest.raises(TaskResultDoesNotExist):
        task_backends["default"].get_result(result_id)


@pytest.mark.parametrize("value", [{1, 2}, NOON, b"\xff", float("nan"), {1: 2}])
def test_arguments_that_are_not_json_are_refused_and_nothing_is_stored(
    queue: Queue, value: Any
) -> None:
    with pytest.raises((TypeError, ValueError)):
        note.enqueue(value)

    assert list(queue.list()) == []


def test_unknown_or_malformed_queue_name_is_rejected(clock: FakeClock) -> None:
    with pytest.raises(InvalidTask, match="post"):
        note.using(queue_name="post")
    with (
        override_settings(TASKS=site(clock, queues=[])),
        pytest.raises(InvalidTask, match="letter"),
    ):
        note.using(queue_name="two words")


@pytest.mark.parametrize(
    ("given", "meant"),
    [
        ("tll", "ttl"),
        ("retries", "max_retries"),
        ("schedule_at", "run_after"),
        ("queue", "queue_n"),
    ],
)
def test_unknown_option_gets_a_suggestion(given: str, meant: str) -> None:
    with pytest.raises(TypeError, match=f"Unknown option '{given}'. Did you mean '{meant}"):
        note.using(**{given: 5})


def test_times_are_naive_when_use_tz_is_off(clock: FakeClock) -> None:
    with override_settings(USE_TZ=False, TIME_ZONE="Europe/Berlin"):
        result = note.using(run_after=datetime(2030, 1, 1, 14)).enqueue(1)  # noqa: DTZ001
        task = note.get_result(result.id).task

    assert result.enqueued_at == datetime(2030, 1, 1, 13)  # noqa: DTZ001
    assert task.run_after == datetime(2030, 1, 1, 14)  # noqa: DTZ001


@pytest.mark.parametrize(
    ("settings", "id", "told"),
    [
        ({"OPTIONS": {"url": "ftp://here"}}, "E001", "ftp://here"),
        ({"OPTIONS": {"max_retrys": 3}}, "E001", "'max_retries'?"),
        ({"OPTIONS": {"TIMEOUT": 3}}, "E001", "'timeout_seconds'?"),
        ({"OPTIONS": {"max_retries": -1}}, "E001", "max_retries"),
        ({"QUEUES": ["two words"]}, "E002", "'two words' is not a valid queue name"),
        ({"LOCATION": "s3://tasks"}, "W001", "TASKS['default']['LOCATION'] has no effect"),
    ],
)
def test_wrong_settings_are_named_by_the_checks_of_django(
    settings: dict[str, Any], id: str, told: str
) -> None:
    assert run_checks() == []

    with override_settings(TASKS={"default": {"BACKEND": BACKEND, **settings}}):
        (found,) = run_checks()

    assert found.id == f"buquet.{id}"
    assert told in found.msg


@pytest.mark.parametrize(
    "settings", [{"QUEUES": "default"}, {"QUEUES": [1]}, {"QUEUES": None}, {"OPTIONS": "memory:"}]
)
def test_settings_of_the_wrong_kind_are_refused_at_once(settings: dict[str, Any]) -> None:
    with (
        override_settings(TASKS={"default": {"BACKEND": BACKEND, **settings}}),
        pytest.raises(ImproperlyConfigured, match=r"TASKS\['default'\]\['\w+'\] must be"),
    ):
        add.enqueue(1, 2)


def test_backends_with_other_options_share_workers_if_their_store_is_the_same(
    tmp_path: Path,
) -> None:
    store = {"url": f"sqlite:///{tmp_path / 'queue.db'}"}
    patient = {"path": tmp_path / "queue.db", "give_up_after": 60}
    both = {
        "default": {"BACKEND": BACKEND, "OPTIONS": store},
        "mail": {"BACKEND": BACKEND, "QUEUES": ["mail"], "OPTIONS": patient},
    }
    with override_settings(TASKS=both):
        note.using(backend="mail", queue_name="mail").enqueue("mail")
        make_worker(check=False).drain()

        assert list(get_queues()) == ["default"]
    assert DONE == ["mail"]


def test_get_queue_falls_back_to_first_buquet_backend() -> None:
    immediate = f"{BaseTaskBackend.__module__.rpartition('.')[0]}.immediate.ImmediateBackend"
    ours = {"BACKEND": BACKEND, "OPTIONS": {"url": "memory:"}}
    with override_settings(TASKS={"default": {"BACKEND": immediate}, "later": ours}):
        assert get_queue() is get_queue("later")
        with pytest.raises(ConfigurationError, match="Configured buquet backends: later"):
            get_queue("sooner")


def test_threads_of_a_process_share_one_connection_to_the_store(queue: Queue) -> None:
    async def elsewhere() -> Queue:
        return await asyncio.to_thread(get_queue)

    assert asyncio.run(elsewhere()) is queue


def test_the_queue_is_a_file_beside_the_site_unless_told_otherwise(
    tmp_path: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("BUQUET_URL", raising=False)
    with override_settings(TASKS={"default": {"BACKEND": BACKEND}}, BASE_DIR=tmp_path):
        result = add.enqueue(1, 2)

        with connect(path=tmp_path / "queue.db") as queue:
            assert queue.get(result.id).task_type == "django:default"


def test_the_worker_command_writes_to_a_file(tmp_path) -> None:
    with (tmp_path / "log").open("w") as log:
        call_command("buquet_worker", burst=True, stdout=log)

    assert "Serving" in (tmp_path / "log").read_text()


def test_large_arguments_are_read_once_and_not_by_djangos_slow_copy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    checked, normalized = [], []
    check = Walk.check
    monkeypatch.setattr(Walk, "check", lambda *given: checked.append(given) or check(*given))
    monkeypatch.setattr("django.tasks.base.normalize_json", normalized.append)

    result = add.enqueue([(1, 2)], two=[[3]])

    assert (len(checked), normalized) == (1, [[], {}])
    assert (result.args, result.kwargs) == ([[[1, 2]]], {"two": [[3]]})


def test_result_has_its_own_copy_of_the_arguments(queue: Queue) -> None:
    stored = queue.get(add.enqueue([1], two=[2]).id)

    result = result_of(stored, add)
    result.args[0].clear()
    result.kwargs["two"].clear()

    assert (stored.input["args"], stored.input["kwargs"]) == ([[1]], {"two": [2]})
