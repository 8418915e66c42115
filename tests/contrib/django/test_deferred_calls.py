"""What the random programs in `tests/contrib/transactions` don't show about deferred calls."""

import io
import json
import pickle
import threading
from contextlib import ExitStack, contextmanager, nullcontext
from datetime import timedelta
from unittest.mock import Mock, patch
from urllib.parse import urljoin

import pytest
from django.core.management import call_command
from django.db import IntegrityError, transaction
from django.db.transaction import TransactionManagementError
from django.dispatch import Signal
from django.test import override_settings
from werkzeug.test import Client

from buquet import (
    InvalidOptions,
    StoreUnavailable,
    TaskNotFound,
    UniqueConflict,
    WaitTimeout,
    connect,
)
from buquet.client import intake
from buquet.client.transactions import patience
from buquet.contrib.django import get_queue
from buquet.contrib.django.outbox import table
from buquet.contrib.django.outbox.relay import backlog_of
from buquet.contrib.django.worker import make_worker
from buquet.core import keys
from buquet.dashboard import Dashboard, Viewer
from buquet.testing import FakeClock
from tests.contrib.django.project.outbox import as_in_test_case, outbox_migrated
from tests.contrib.django.project.settings import BACKEND
from tests.contrib.django.project.shop.tasks import add, thumbnail

KEYS = [{"unique": True}, {"idempotency_key": "key"}, {"order_key": "key"}]
any_kind = pytest.mark.parametrize("key", [{}, *KEYS], ids=str)
any_key = pytest.mark.parametrize("key", KEYS, ids=str)


@pytest.fixture(autouse=True)
def queue(tmp_path, monkeypatch, clock):
    monkeypatch.setattr(patience, "MAX_WAIT_SECONDS", 60)  # a busy machine is no outage
    with outbox_migrated(), using_store(url=f"sqlite:///{tmp_path}/queue.db", clock=clock):
        yield get_queue()


def using_store(**options):
    return override_settings(TASKS={"default": {"BACKEND": BACKEND, "OPTIONS": options}})


@contextmanager
def store_down():
    fail = Mock(side_effect=StoreUnavailable("down"))
    with patch.multiple(get_queue().store, get=fail, put=fail, commit=fail, list=fail):
        yield


def left_in_outbox(**options):
    with store_down(), transaction.atomic():
        return thumbnail.using(**options).submit(1).id


def forward():
    backlog_of(get_queue()).relay()


def stored_call_ids(queue):
    batch_ids = (keys.batch_id_of(each.key) for each in queue.store.list(keys.BATCHES))
    return list(filter(keys.is_call_id, batch_ids))


def command(*arguments):
    call_command("buquet", *arguments, stdout=(out := io.StringIO()))
    return out.getvalue()


@contextmanager
def statuses_in_store(queue):
    """Collect the status that each write leaves each task in."""
    seen = []
    queue.ledger.observers.append(lambda commit: seen.extend(it.status for it in commit.new.tasks))
    yield seen
    queue.ledger.observers.pop()


# --- ids


@any_kind
@pytest.mark.parametrize("then", [lambda: None, forward], ids=["in the outbox", "stored"])
def test_commands_and_the_dashboard_take_a_promised_id(queue, key, then):
    task_id = left_in_outbox(**key)
    then()

    browser = Client(Dashboard(queue, viewer=lambda _: Viewer("ada")))
    path = f"/queue/tasks/{task_id}"
    page = browser.get(urljoin(path, browser.get(path).location))
    assert (page.status_code, thumbnail.task_type in page.text) == (200, True)
    assert json.loads(command("status", task_id, "--json"))["status"] == "pending"
    command("cancel", task_id)
    assert [task.status for task in queue.list()] == ["cancelled"]


@any_kind
def test_wait_follows_a_task_from_the_outbox_into_the_store(queue, key, clock):
    task_id = left_in_outbox(**key)
    with pytest.raises(WaitTimeout):
        queue.wait(task_id, timeout=0)

    drain = Mock(side_effect=lambda _: make_worker(check=False).drain())
    with patch.object(clock, "event", return_value=Mock(wait=drain)):
        task = queue.wait(task_id)

    assert (task.output["image"], drain.call_count) == (1, 1)


def test_waiting_for_a_task_of_the_open_transaction_is_refused(queue):
    with transaction.atomic(), pytest.raises(InvalidOptions, match="until your transaction"):
        queue.wait(thumbnail.submit(1).id)


@any_key
def test_a_result_is_found_by_the_id_that_enqueue_returned(key):
    with store_down(), transaction.atomic():
        result_id = add.using(**key).enqueue(1, 2).id
    assert add.get_result(result_id).status == "READY"

    make_worker(check=False).drain()

    assert add.get_result(result_id).return_value == 3


@any_key
def test_the_id_of_a_call_is_pruned_and_copied_with_its_task(queue, key, clock):
    with transaction.atomic():
        task_id = thumbnail.using(**key).submit(1).id
    clock.advance(days=3)
    queue.prune(older_than=timedelta(days=1))
    with connect("memory:", clock=clock) as copy:
        queue.copy_to(copy)
        assert copy.get(task_id) == queue.get(task_id)
        assert not copy.store.list(keys.ADDRESSES)

    make_worker(check=False).drain()
    clock.advance(days=3)
    queue.prune(older_than=timedelta(days=1))

    assert not stored_call_ids(queue)
    with pytest.raises(TaskNotFound):
        queue.get(task_id)


@any_key
@pytest.mark.parametrize("use", [None, lambda task: task.id, pickle.dumps])
def test_the_id_of_a_call_takes_a_write_only_if_it_was_read(queue, key, use):
    with transaction.atomic():
        task = thumbnail.using(**key).submit(1)
        if use:
            use(task)

    assert len(stored_call_ids(queue)) == bool(use)


# --- conflicts


def test_a_refused_call_is_reported_like_any_failure(queue):
    thumbnail.using(idempotency_key="key").submit(1)
    with store_down(), transaction.atomic():
        loser = thumbnail.using(idempotency_key="key").submit(2).id
    hooks = Mock()
    with patch.object(thumbnail.handler.hooks, "failed", [hooks.on_failed]):
        forward()

    assert [task.id for task in queue.list("failed")] == [loser]
    hooks.on_failed.assert_called_once_with(queue.get(loser))


def test_a_conflict_keeps_all_calls_of_submit_many_from_being_stored(queue):
    with transaction.atomic(), pytest.raises(UniqueConflict):
        thumbnail.using(unique="key").submit_many([{"image_id": 1}, {"image_id": 2}])

    assert not list(queue.list())


# --- cancels


@pytest.mark.parametrize("key", [{}, {"order_key": "key"}], ids=str)
@pytest.mark.parametrize("outage", [nullcontext, store_down])
def test_a_task_that_is_cancelled_in_its_transaction_is_never_pending(queue, key, outage):
    cancelled = []
    queue.hooks.cancelled.append(cancelled.append)
    with statuses_in_store(queue) as seen:
        with outage(), transaction.atomic():
            queue.cancel(thumbnail.using(**key).submit(1).id, reason="moved")
        forward()

    assert set(seen) == {"cancelled"}
    assert [task.cancel_reason for task in cancelled] == ["moved"]


def test_an_immediate_cancel_never_lets_a_task_from_the_outbox_be_pending(queue):
    task_id = left_in_outbox()

    with statuses_in_store(queue) as seen:
        queue.cancel(task_id)

    assert set(seen) == {"cancelled"}


@pytest.mark.parametrize("is_stored", [False, True])
def test_an_immediate_cancel_does_not_overtake_a_duplicate_in_the_outbox(queue, is_stored):
    first = thumbnail.using(unique=True).submit(1).id if is_stored else left_in_outbox(unique=True)
    left_in_outbox(unique=True)

    queue.cancel(first)
    forward()

    assert [task.status for task in queue.list()] == ["cancelled"]


@pytest.mark.parametrize("key", [{}, {"unique": True}], ids=str)
@pytest.mark.parametrize("surround", [nullcontext, transaction.atomic])
def test_a_task_whose_dependency_was_rolled_back_can_be_cancelled(queue, key, surround):
    with transaction.atomic():
        stuck = thumbnail.using(depends_on=keys.derived_batch_id("gone"), **key).submit(1).id

    with surround():
        queue.cancel(stuck)
    backlog_of(queue).relay(retry_now=True)

    assert (queue.get(stuck).status, table.rows("default").count()) == ("cancelled", 0)


def test_a_hook_runs_after_the_commit_in_the_callers_thread(queue):
    calls = []
    queue.hooks.cancelled.append(
        lambda _: calls.append((threading.get_ident(), transaction.get_autocommit()))
    )
    task_id = thumbnail.submit(1).id
    with transaction.atomic():
        task = queue.cancel(task_id)
        assert (task.status, task.cancel_requested, calls) == ("pending", True, [])

    assert (task.status, calls) == ("cancelled", [(threading.get_ident(), True)])


def test_a_cancel_that_comes_too_late_is_logged(queue, caplog):
    task_id = thumbnail.submit(1).id
    with transaction.atomic():
        queue.cancel(task_id)
        queue.mark_expired(task_id)

    assert "had no effect" in caplog.text
    assert not table.rows("default").exists()


@pytest.mark.parametrize("method", ["cancel_many", "cancel_by_type"])
def test_a_filter_matches_stored_committed_and_uncommitted_tasks(queue, method):
    thumbnail.submit(1)
    left_in_outbox()
    with transaction.atomic():
        thumbnail.submit(3)
        getattr(queue, method)(task_type=thumbnail.task_type)
        later = thumbnail.submit(4)
        assert [task.status for task in queue.list()] == ["pending"]

    assert [task.id for task in queue.list("pending")] == [later.id]
    assert len(list(queue.list("cancelled"))) == 3


def test_cancelling_a_batch_takes_one_row_and_one_write(queue):
    tasks = thumbnail.submit_many([{"image_id": number} for number in range(100)])
    with statuses_in_store(queue) as seen, transaction.atomic():
        queue.cancel_many([task.id for task in tasks])
        assert table.rows("default").count() == 1

    assert seen == ["cancelled"] * 100


# --- schedules


def test_a_transaction_sees_its_own_schedules(queue):
    queue.schedules.save("old", "job", cron="@yearly")
    with transaction.atomic():
        queue.schedules.save("new", "job", cron="@yearly")
        queue.schedules.delete("old")

        assert [each.name for each in queue.schedules] == ["new"]
        assert ("new" in queue.schedules, "old" in queue.schedules) == (True, False)
        assert queue.schedules.trigger("new").task_type == "job"


def test_an_immediate_change_to_a_schedule_is_not_undone_by_the_outbox(queue):
    with store_down(), transaction.atomic():
        queue.schedules.save("report", "job", 1, cron="@yearly")

    queue.schedules.save("report", "job", 2, cron="@yearly")
    forward()

    assert queue.schedules.get("report").input == 2


@any_kind
def test_tasks_become_due_in_the_order_of_their_calls(queue, key, clock):
    queue.ledger.observers.append(lambda _: clock.advance(0.01))
    tasks = []
    with transaction.atomic():
        for options in ({}, key, {}):
            tasks.append(thumbnail.using(**options).submit(1))
            clock.advance(0.01)
    entries = sorted((each.entry for each in queue.ledger.entries()), key=lambda it: it.position)

    assert [entry.batch_id for entry in entries] == [task.batch_id for task in tasks]


# --- outages


@contextmanager
def store_stalled():
    """Make every request hang. Yield the timeouts with which callers then wait for them."""
    timeouts = []
    resume = threading.Event()

    def hang(*_, **__):
        resume.wait()
        raise StoreUnavailable("down")

    def time_out(_, seconds):
        timeouts.append(seconds)
        time.advance(seconds)

    time = FakeClock()
    with (
        patch.multiple(get_queue().store, get=hang, put=hang, commit=hang, list=hang),
        patch.multiple(patience, _clock=time, wait=time_out, MAX_WAIT_SECONDS=2),
        patch.object(intake, "SystemClock", lambda: time),
    ):
        try:
            yield timeouts
        finally:
            resume.set()


def test_a_stalled_store_does_not_keep_sqlites_lock_from_other_requests():
    seconds_with_lock = []
    with store_stalled() as timeouts:
        for number in range(3):
            with transaction.atomic():
                thumbnail.using(idempotency_key=f"a{number}").submit(1)
                thumbnail.using(idempotency_key=f"b{number}").submit(1)
                get_queue().schedules.delete("report", missing_ok=True)
                seconds_with_lock.append(sum(timeouts))
            assert sum(timeouts) == pytest.approx(2)
            timeouts.clear()

    assert seconds_with_lock == pytest.approx([0.75, 0.1, 0.1])


@any_kind
@pytest.mark.parametrize("outage", [store_down, store_stalled])
def test_an_id_works_while_the_store_is_down(queue, key, outage):
    with outage():
        with transaction.atomic():
            task_id = thumbnail.using(**key).submit(1).id
        assert queue.get(task_id).status == "pending"
        with transaction.atomic():
            queue.cancel(task_id)
    forward()

    assert queue.get(task_id).status == "cancelled"


@any_kind
@pytest.mark.parametrize("method", ["cancel_many", "cancel_by_type"])
def test_an_immediate_filter_matches_tasks_in_the_outbox(queue, key, method):
    left_in_outbox(**key)
    with transaction.atomic():
        thumbnail.submit(2)
        report = getattr(queue, method)(task_type=thumbnail.task_type, at_once=True)
    forward()

    assert (len(report.cancelled), list(report.not_found)) == (1, [])
    assert sorted(task.status for task in queue.list()) == ["cancelled", "pending"]


@any_kind
@pytest.mark.parametrize("method", ["cancel_many", "cancel_by_type"])
def test_a_dry_run_reports_tasks_in_the_outbox_and_leaves_them(queue, key, method):
    left_in_outbox(**key)

    report = getattr(queue, method)(task_type=thumbnail.task_type, dry_run=True)

    assert (len(report.cancelled), list(report.not_found), list(queue.list())) == (1, [], [])
    forward()
    assert [task.status for task in queue.list()] == ["pending"]


# --- which calls wait


@pytest.mark.parametrize(
    "call",
    [
        lambda queue, _: queue.submit("job", unique="key"),
        lambda queue, _: queue.submit_many([("job", None)], unique="key"),
        lambda queue, _: list(queue.submit_stream([("job", None)], unique="key")),
        lambda queue, task: queue.wait(task.id, timeout=0),
    ],
)
def test_an_immediate_call_does_not_count_on_a_cancel_that_waits(queue, call):
    task = queue.submit("job", unique="key")
    with transaction.atomic():
        with transaction.atomic():
            queue.cancel(task.id)
            with pytest.raises(InvalidOptions, match="at_once"):
                call(queue, task)
            transaction.set_rollback(True)
        assert queue.submit("job", unique="key").is_duplicate


def test_a_swallowed_error_lets_no_task_run_without_its_data(queue):
    with transaction.atomic():
        transaction.set_rollback(True)
    with transaction.atomic():
        try:
            with transaction.atomic(savepoint=False):
                raise IntegrityError
        except IntegrityError:
            alert = thumbnail.submit(1)
        with pytest.raises(TransactionManagementError, match="atomic block of its own"):
            thumbnail.submit(2)

    assert [task.id for task in queue.list()] == [alert.id]


def test_calls_are_immediate_once_the_transaction_can_only_be_rolled_back(queue):
    old = thumbnail.submit(1)
    with transaction.atomic():
        transaction.set_rollback(True)
        alert = thumbnail.submit(2)
        queue.cancel(old.id)
        with pytest.raises(TaskNotFound):
            queue.get(keys.derived_batch_id("gone"))

    assert [task.id for task in queue.list("pending")] == [alert.id]


@pytest.mark.parametrize("surround", [nullcontext, as_in_test_case])
@pytest.mark.parametrize("rolls_back", [False, True])
def test_an_async_receiver_shares_its_senders_transaction(queue, surround, rolls_back):
    signal = Signal()
    old = thumbnail.submit(0)

    async def receiver(**_):
        queue.cancel(old.id)
        return queue.get(thumbnail.submit(1).id), add.enqueue(1, 2)

    signal.connect(receiver)
    with surround(), transaction.atomic():
        [(_, new)] = signal.send(None)
        assert [task.id for task in queue.list("pending")] == [old.id]
        transaction.set_rollback(rolls_back)

    expected = [old] if rolls_back else new
    assert {task.id for task in queue.list("pending")} == {task.id for task in expected}


# --- the outbox


def test_a_task_that_expires_in_the_outbox_says_so(queue, clock):
    in_time = left_in_outbox(ttl=60)
    late = left_in_outbox(expires_at=clock.now() - timedelta(seconds=1))
    clock.advance(minutes=2)

    command("sweep")

    reasons = [queue.get(task_id).expiry_reason for task_id in (in_time, late)]
    assert reasons == ["waited in the outbox", "submitted too late"]


@any_kind
@pytest.mark.parametrize("is_down_at_first", [False, True])
def test_a_worker_takes_the_rows_of_another_spelling(tmp_path, key, is_down_at_first):
    def spelled(name):
        stack = ExitStack()
        stack.enter_context(using_store(url=f"sqlite:///{tmp_path}/shared.db"))
        stack.enter_context(patch("buquet.outbox.stores.address_of", return_value=name))
        return stack

    with spelled("postgresql://pooler/shop"):
        if is_down_at_first:
            task_id = left_in_outbox(**key)
            with transaction.atomic():
                thumbnail.submit(2)
        else:  # its first commit is its last
            with pytest.raises(ZeroDivisionError), transaction.atomic():  # noqa: PT012
                transaction.on_commit(lambda: 1 / 0)
                task_id = thumbnail.using(**key).submit(1).id
    with using_store(url=f"sqlite:///{tmp_path}/laptop.db"):
        forward()
        assert not list(get_queue().list())
    with spelled("postgresql://primary/shop"):
        assert get_queue().get(task_id).status == "pending"
        forward()

        assert not table.rows("default").exists()
        assert get_queue().get(task_id).input["image_id"] == 1
