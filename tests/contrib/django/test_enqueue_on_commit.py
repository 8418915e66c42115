"""The backend setting `ENQUEUE_ON_COMMIT`."""

from contextlib import ExitStack

import pytest
from asgiref.sync import async_to_sync
from django.core.checks import run_checks
from django.db import transaction
from django.test import TestCase, override_settings

from buquet import UnknownDependency
from buquet.contrib.django import compat, get_queue, on_commit, submit_on_commit
from buquet.contrib.django.backend import BuquetBackend
from buquet.contrib.django.outbox import table
from buquet.contrib.django.worker import make_worker
from buquet.outbox import commit
from tests.contrib.django.project.outbox import outbox_installed
from tests.contrib.django.project.settings import BACKEND
from tests.contrib.django.project.shop.tasks import add

SUBCLASS = f"{__name__}.CountingBackend"


class CountingBackend(BuquetBackend):
    enqueue_count = 0

    def enqueue(self, task, args, kwargs):
        self.enqueue_count += 1
        return super().enqueue(task, args, kwargs)


def backend_settings(**settings):
    backend = {"BACKEND": BACKEND, "OPTIONS": {"url": "memory:"}}
    return override_settings(TASKS={"default": backend | settings})


def stored_ids():
    return [task.id for task in get_queue().list()]


def only(*ways):
    return pytest.mark.parametrize("enqueued", ways, indirect=True)


@pytest.fixture(params=["plain", "outbox", "subclass", "subclass with outbox"])
def enqueued(request, monkeypatch):
    """Turn the setting on, and return the ids for which `task_enqueued` is sent."""
    monkeypatch.setattr(commit, "_transaction_by_connection", {})
    ids = []

    def receive(task_result, **_):
        ids.append(task_result.id)

    with ExitStack() as stack:
        if "outbox" in request.param:
            stack.enter_context(outbox_installed())
        path = SUBCLASS if "subclass" in request.param else BACKEND
        stack.enter_context(backend_settings(BACKEND=path, ENQUEUE_ON_COMMIT=True))
        compat.task_enqueued.connect(receive)
        stack.callback(compat.task_enqueued.disconnect, receive)
        yield ids


@pytest.mark.parametrize("is_async", [False, True])
def test_a_task_is_stored_at_the_commit(enqueued, is_async):
    enqueue = async_to_sync(add.aenqueue) if is_async else add.enqueue

    with transaction.atomic():
        result = enqueue(1, two=2)
        assert stored_ids() == enqueued == []

    assert (result.status, result.args, result.kwargs) == ("READY", [1], {"two": 2})
    assert stored_ids() == enqueued == [result.id]
    make_worker(check=False).drain()
    result.refresh()
    assert result.return_value == 3


def test_a_rollback_leaves_no_task(enqueued):
    with transaction.atomic():
        add.enqueue(1, 2)
        add.using(unique=True).enqueue(1, 2)
        async_to_sync(add.aenqueue)(1, 2)
        transaction.set_rollback(True)

    assert stored_ids() == enqueued == []


def test_a_task_with_a_key_is_deferred_and_has_no_id(enqueued):
    with transaction.atomic():
        result = add.using(unique=True).enqueue(1, 2)
        assert stored_ids() == []

    assert enqueued == stored_ids()
    assert stored_ids() == [add.using(unique=True).enqueue(1, 2).id]
    assert result.id == ""
    with pytest.raises(compat.TaskResultDoesNotExist, match="ENQUEUE_ON_COMMIT"):
        result.refresh()
    with pytest.raises(UnknownDependency):
        add.using(depends_on=result).enqueue(3, 4)


@only("plain", "outbox")
def test_a_task_can_depend_on_a_deferred_result(enqueued):
    with transaction.atomic():
        first = add.enqueue(1, 2)
        second = add.using(depends_on=first).enqueue(3, 4)

    assert enqueued == [first.id, second.id]
    assert list(get_queue().get(second.id).depends_on) == [first.id]


@only("outbox", "subclass with outbox")
def test_the_outbox_saves_the_task_in_the_transaction(enqueued):
    with transaction.atomic():
        add.enqueue(1, 2)

        assert table.rows("default").count() == 1


@only("subclass", "subclass with outbox")
def test_the_enqueue_of_a_subclass_is_called_once(enqueued):
    with transaction.atomic():
        add.enqueue(1, 2)

    assert add.get_backend().enqueue_count == 1


@only("subclass")
def test_submit_on_commit_is_not_deferred_a_second_time(enqueued):
    with transaction.atomic():
        with transaction.atomic(using="other"):
            task_id = submit_on_commit(add.prepare(1, 2), using="other")

        assert enqueued == [task_id]


@only("plain")
def test_a_transaction_of_another_database_defers_nothing(enqueued):
    with transaction.atomic(using="other"):
        result = add.enqueue(1, 2)

        assert enqueued == [result.id]


def test_immediate_mode_runs_the_task_with_the_captured_callbacks():
    options = {"url": "memory:", "immediate": True}
    with backend_settings(ENQUEUE_ON_COMMIT=True, OPTIONS=options), transaction.atomic():
        with TestCase.captureOnCommitCallbacks(execute=True):
            result = add.enqueue(1, 2)

        assert add.get_result(result.id).return_value == 3
        transaction.set_rollback(True)


@pytest.mark.parametrize(
    ("settings", "is_test", "warning_count"),
    [
        ({}, False, 1),
        ({}, True, 0),
        ({"ENQUEUE_ON_COMMIT": False}, False, 0),
        ({"ENQUEUE_ON_COMMIT": "True"}, False, 1),
    ],
)
def test_only_an_unset_or_invalid_setting_warns(
    settings, is_test, warning_count, caplog, monkeypatch
):
    monkeypatch.setattr(on_commit, "is_test_run", lambda: is_test)
    on_commit.warn_once_of_early_enqueue.cache_clear()

    with backend_settings(**settings):
        add.enqueue(1, 2)
        assert "ENQUEUE_ON_COMMIT" not in caplog.text
        with transaction.atomic():
            add.enqueue(1, 2)
            add.enqueue(1, 2)
            assert len(stored_ids()) == 3

    assert sum("ENQUEUE_ON_COMMIT" in message for message in caplog.messages) == warning_count


@pytest.mark.parametrize("value", [True, False, "False", 1, None])
def test_a_value_that_is_not_a_boolean_warns_without_stopping_commands(value):
    with backend_settings(ENQUEUE_ON_COMMIT=value):
        messages = [(message.id, message.is_serious()) for message in run_checks()]

    assert messages == ([] if isinstance(value, bool) else [("buquet.W001", False)])


def test_the_check_says_where_the_setting_belongs():
    with backend_settings(OPTIONS={"url": "memory:", "ENQUEUE_ON_COMMIT": True}):
        [message] = run_checks()

    assert "next to BACKEND" in message.msg
