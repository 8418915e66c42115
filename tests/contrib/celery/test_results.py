"""`AsyncResult` follows a task through retries, failures, deadlines and operators' actions."""

import logging
from contextvars import Context
from datetime import timedelta

import pytest
from celery import group
from celery.contrib.abortable import AbortableAsyncResult, AbortableTask
from celery.exceptions import (
    Ignore,
    MaxRetriesExceededError,
    Reject,
    TaskRevokedError,
    WorkerLostError,
)
from celery.exceptions import TimeoutError as ResultTimeout
from kombu.exceptions import EncodeError

from buquet import Queue, RetryableError
from buquet.core import payload
from buquet.core.keys import CONTROL, DOORBELL
from buquet.store import MemoryStore, walk
from buquet.testing import FakeClock
from tests.contrib.celery.apps import (
    declare,
    declare_tasks,
    queue_without_app,
    run_all,
    sweep_without_app,
)
from tests.support.workers import claim_task


def errors_in(caplog):
    return [record for record in caplog.records if record.levelno >= logging.ERROR]


def test_failure_raises_the_original_exception_and_is_not_retried(app_with_each_backend):
    app = app_with_each_backend
    tasks = declare_tasks(app)

    result = tasks.fail.delay()
    run_all(app)

    with pytest.raises(ValueError, match="out of stock"):
        result.get()
    assert result.traceback.startswith("Traceback")
    assert "ValueError: out of stock" in result.traceback
    assert [(task.status, task.error_type) for task in app.queue.list()] == [
        ("failed", "ValueError")
    ]
    assert len(tasks.calls) == 1


def test_large_exception_arrives_whole(app):
    @app.task
    def fail():
        raise KeyError("x" * 5000)

    result = fail.delay()
    run_all(app)

    assert result.result.args == ("x" * 5000,)


def test_buquets_retry_signal_does_not_rerun_a_task_that_celery_has_failed(app):
    @app.task
    def fail():
        raise RetryableError("again")

    result = fail.delay()
    run_all(app)

    assert result.state == "FAILURE"
    assert [task.attempt for task in app.queue.list("failed")] == [1]


@pytest.mark.parametrize(("throws", "errors"), [((), 1), ((ValueError,), 0)])
def test_failure_is_logged_once_unless_it_is_expected(app, caplog, throws, errors):
    @app.task(throws=throws, autoretry_for=(ValueError,), max_retries=1)
    def fail():
        raise ValueError

    fail.delay()
    run_all(app)

    assert len(errors_in(caplog)) == errors


def test_failure_is_logged_even_if_celerys_logger_is_disabled(app, caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("celery.app.trace"), "disabled", True)

    declare_tasks(app).fail.delay()
    run_all(app)

    assert [record.exc_info[0] for record in errors_in(caplog)] == [ValueError]


def test_get_times_out(app):
    result = declare_tasks(app).echo.delay()

    with pytest.raises(ResultTimeout):
        result.get(timeout=5)


@pytest.mark.parametrize("value", [{1}, "x" * 2_000_000], ids=["set", "large"])
def test_unstorable_result_raises_only_in_get_if_the_app_never_had_a_backend(
    app, monkeypatch, value
):
    monkeypatch.setattr(payload, "MAX_PAYLOAD_BYTES", 1_500_000)
    make = declare(app, "make")(lambda: value)
    result = make.delay()
    chained = (make.si() | declare_tasks(app).echo.si(1)).delay()

    run_all(app)

    with pytest.raises(EncodeError):
        result.get()
    assert chained.get() == 1
    assert list(app.queue.list("failed")) == []


def test_exception_survives_forget_input(app):
    @app.task(buquet={"forget_input": "ended"})
    def login(password):
        raise KeyError("unknown user")

    result = login.delay("hunter2")
    run_all(app)

    with pytest.raises(KeyError, match="unknown user"):
        result.get()
    assert "KeyError" in result.traceback


def test_iter_native_yields_results_as_they_finish(app):
    tasks = declare_tasks(app)
    results = group(tasks.echo.s(1).set(countdown=60), tasks.echo.s(2)).delay()
    app.worker.drain()

    finished = results.iter_native(timeout=0)
    assert next(finished)[1]["result"] == 2
    with pytest.raises(ResultTimeout):
        next(finished)
    run_all(app)

    assert results.join_native() == [1, 2]


def test_result_that_is_not_json_fails_if_the_app_had_a_backend(make_app):
    app = make_app(result_backend="rpc://")
    result = declare(app, "make")(lambda: {1}).delay()

    run_all(app)

    assert isinstance(result.result, EncodeError)


def test_ignored_result_is_not_stored(app):
    result = declare(app, "quiet", ignore_result=True)(lambda: "secret").delay()

    run_all(app)

    assert app.AsyncResult(result.id).state == "PENDING"
    assert [task.output for task in app.queue.list("completed")] == [None]


@pytest.mark.parametrize("size", [1, 5000])
def test_custom_state_is_kept_until_the_result_replaces_it(app, size):
    @app.task(bind=True)
    def work(self, is_ignored):
        self.update_state(state="PROGRESS", meta={"done": "x" * size})
        if is_ignored:
            raise Ignore
        return "done"

    ignored = work.delay(True)
    finished = work.delay(False)
    run_all(app)

    assert (ignored.state, ignored.info) == ("PROGRESS", {"done": "x" * size})
    assert finished.get() == "done"


def test_state_from_outside_lasts_until_the_task_finishes(app):
    tasks = declare_tasks(app)
    app.backend.store_result("one", None, "SENT")

    result = tasks.echo.apply_async((1,), task_id="one")
    assert result.state == "SENT"
    run_all(app)
    app.backend.store_result("one", None, "SENT")
    app.backend.mark_as_failure("one", ValueError())

    assert result.get() == 1


def test_running_task_sees_that_it_was_aborted(app, clock):
    @app.task(bind=True, base=AbortableTask)
    def work(self):
        self.update_state(state="PROGRESS")
        clock.advance(1)
        Context().run(AbortableAsyncResult(self.request.id, app=app).abort)
        return self.is_aborted()

    result = work.delay()
    run_all(app)

    assert result.get() is True


def test_result_can_be_forgotten_by_a_process_whose_clock_is_behind(app, make_app, clock):
    result = declare_tasks(app).echo.delay(1)
    run_all(app)
    clock.skew = timedelta(seconds=-5)

    result.forget()

    assert app.AsyncResult(result.id).state == "PENDING"


def test_retry_is_another_attempt_of_the_same_task(app_with_each_backend):
    app = app_with_each_backend
    seen = []

    @app.task(bind=True, max_retries=5)
    def flaky(self):
        seen.append((self.request.retries, app.queue.now()))
        raise self.retry(countdown=30)

    result = flaky.apply_async(headers={"tenant": "a"}, expires=3600)
    app.worker.drain()
    assert result.state == "RETRY"
    run_all(app)

    assert isinstance(result.result, MaxRetriesExceededError)
    assert [retries for retries, _ in seen] == list(range(6))
    assert (seen[-1][1] - seen[0][1]).total_seconds() == pytest.approx(150, abs=1)
    assert [task.name for task in app.queue.list()] == [flaky.name]


@pytest.mark.parametrize(
    "change",
    [{"args": [[2]]}, {"queue": "slow"}, {"headers": {"page": 2}}, {"expires": 99}, "mutation"],
)
def test_retry_with_a_change_is_a_new_task_under_the_same_id(make_app, change):
    app = make_app(task_queues={"celery": {}, "slow": {}})

    @app.task(bind=True)
    def paged(self, pages):
        request = self.request
        view = [
            pages.copy(),
            request.delivery_info["routing_key"],
            request.headers,
            request.expires,
        ]
        seen.append(view)
        if change == "mutation":
            pages.append(2)
        if not request.retries:
            raise self.retry(countdown=1, **({} if change == "mutation" else change))
        return "done"

    seen = []
    result = paged.delay([1])
    run_all(app)

    assert result.get() == "done"
    assert len(seen) == 2
    assert seen[0] != seen[1]


def test_retries_go_on_after_the_tasks_own_attempts_are_spent(app):
    @app.task(bind=True, max_retries=0)
    def persistent(self):
        if self.request.retries < 12:
            raise self.retry(countdown=1, max_retries=20)
        return self.request.retries

    result = persistent.delay()
    run_all(app)

    assert result.get() == 12


def test_rejected_task_is_requeued_or_fails(app):
    @app.task(bind=True, acks_late=True)
    def picky(self):
        raise Reject("no", requeue=not self.request.delivery_info["redelivered"])

    picky.delay()
    run_all(app)

    [task] = app.queue.list("failed")
    assert (task.error_type, task.reschedule_count) == ("Reject", 1)


def lose_worker(app):
    [task] = app.queue.list("pending")
    app.queue.store.clock.advance(10)
    claim_task(app.queue, task.id)
    app.queue.store.clock.advance(120)
    sweep_without_app(app)


@pytest.mark.parametrize(
    ("options", "kills", "state"),
    [
        ({}, 1, "FAILURE"),
        ({"acks_late": True}, 20, "SUCCESS"),
        ({"acks_late": True}, 21, "FAILURE"),
        ({"acks_late": True, "buquet": {"max_retries": 0}}, 1, "FAILURE"),
        ({"buquet": {"max_retries": 9}}, 9, "SUCCESS"),
    ],
)
def test_killed_workers_task_runs_again_only_on_request(
    app_with_each_backend, options, kills, state
):
    app = app_with_each_backend
    function = declare(app, "work", bind=True, **options)(lambda self: self.request.retries)
    result = function.delay()

    for _ in range(kills):
        lose_worker(app)
    run_all(app)

    assert result.state == state
    assert result.result == 0 if state == "SUCCESS" else isinstance(result.result, WorkerLostError)


@pytest.mark.parametrize(("deaths", "state"), [(20, "SUCCESS"), (21, "FAILURE")])
def test_death_of_a_child_counts_as_a_kill(app, deaths, state):
    options = {"bind": True, "max_retries": None, "acks_late": True}
    function = declare(app, "work", **options)(lambda self: self.request.retries)

    @app.worker.middleware
    def die(context):
        if context.attempt <= deaths:
            raise RetryableError("The handler's process was killed.")  # as the worker reports it
        yield

    result = function.delay()
    run_all(app)

    assert result.state == state
    assert result.result == 0 if state == "SUCCESS" else isinstance(result.result, WorkerLostError)


def test_call_that_stored_its_result_before_a_kill_has_not_failed(make_app, tmp_path):
    app = make_app(result_backend=f"file://{tmp_path}")
    tasks = declare_tasks(app)
    result = tasks.add.apply_async((1, 2), link_error=tasks.echo.si("errback"))
    app.backend.mark_as_done(result.id, 3)
    lose_worker(app)

    run_all(app)

    assert (result.get(), tasks.calls) == (3, [])
    assert [task.status for task in app.queue.list()] == ["completed"]


def test_task_that_forgets_its_input_reports_each_failure_once(app, record_signal):
    failures = record_signal("task_failure")
    function = declare(app, "divide", buquet={"forget_input": "ended"})(lambda number: 1 / number)
    function.delay(1)
    lose_worker(app)
    function.delay(0)

    run_all(app)

    errors = sorted(type(each["exception"]).__name__ for each in failures)
    assert errors == ["WorkerLostError", "ZeroDivisionError"]


def test_exit_in_a_task_runs_its_errback_and_signal_once(app, record_signal):
    tasks = declare_tasks(app)
    failures = record_signal("task_failure")

    @app.task
    def leave():
        raise SystemExit(1)

    for function in (leave, tasks.fail):
        function.apply_async(link_error=tasks.echo.si(function.name))
    run_all(app)

    assert sorted(call[1] for call in tasks.calls if call[0] == "echo") == ["fail", leave.name]
    assert [type(each["exception"]) for each in failures] == [WorkerLostError, ValueError]


def test_task_that_a_process_without_the_app_has_ended_is_revoked(app_with_each_backend, clock):
    app = app_with_each_backend
    tasks = declare_tasks(app)
    late = tasks.echo.apply_async(expires=5)
    cancelled = tasks.add.delay(1, 1)

    clock.advance(10)
    sweep_without_app(app)
    queue_without_app(app).cancel_by_type("add")

    assert [task.name for task in app.queue.list("expired")] == ["echo"]
    assert (late.state, cancelled.state) == ("REVOKED", "REVOKED")
    with pytest.raises(TaskRevokedError, match="expired"):
        late.get()


def test_expiry_in_a_worker_revokes_the_chain_and_sends_the_signal(
    app_with_each_backend, clock, record_signal
):
    app = app_with_each_backend
    tasks = declare_tasks(app)
    revoked = record_signal("task_revoked")
    result = (tasks.echo.s(1).set(expires=5) | tasks.add.s(1)).delay()

    clock.advance(10)
    run_all(app)

    assert (result.parent.state, result.state, tasks.calls) == ("REVOKED", "REVOKED", [])
    assert [(each["request"].id, each["expired"]) for each in revoked] == [(result.parent.id, True)]


@pytest.mark.parametrize("is_archived", [False, True])
def test_result_follows_a_resubmitted_copy(app_with_each_backend, clock, is_archived):
    app = app_with_each_backend

    @app.task(bind=True)
    def late(self):
        if not self.request.retries:
            raise self.retry(countdown=1, kwargs={}, headers={"try": 2})
        return "done"

    result = late.apply_async(expires=5)
    clock.advance(10)
    sweep_without_app(app)
    assert app.AsyncResult(result.id).state == "REVOKED"

    [expired] = app.queue.list("expired")
    queue_without_app(app).resubmit_many([expired.id], archive=is_archived)
    run_all(app)

    assert result.get() == "done"


def test_result_is_pending_again_after_a_bulk_resubmit(app, clock):
    result = declare_tasks(app).echo.apply_async(expires=5)
    clock.advance(10)
    sweep_without_app(app)

    queue_without_app(app).resubmit_many(status="expired")

    assert result.state == "PENDING"


def test_replayed_step_continues_its_chain(app):
    tasks = declare_tasks(app)
    stock = []
    take = declare(app, "take")(lambda: stock.pop())  # noqa: PLW0108
    result = (take.s().on_error(tasks.echo.si()) | tasks.add.s(1)).delay()
    run_all(app)
    assert app.AsyncResult(result.id).state == "FAILURE"

    stock.append(1)
    queue_without_app(app).replay_many(status="failed")
    assert app.AsyncResult(result.parent.id).state == "PENDING"
    run_all(app)

    assert result.get() == 2


def test_revoked_call_does_not_run(app_with_each_backend, record_signal):
    app = app_with_each_backend
    tasks = declare_tasks(app)
    revoked = record_signal("task_revoked")
    result = tasks.echo.delay()

    result.revoke()
    run_all(app)

    assert (result.state, tasks.calls, len(revoked)) == ("REVOKED", [], 1)


def test_revoked_step_of_a_chain_is_not_sent(app_with_each_backend):
    app = app_with_each_backend
    tasks = declare_tasks(app)
    result = (tasks.echo.s(1) | tasks.add.s(1) | tasks.add.s(2)).delay()

    result.parent.revoke()
    run_all(app)

    assert (result.state, tasks.calls) == ("REVOKED", [("echo", 1)])


def test_revoke_cancels_every_call_with_the_id(app):
    tasks = declare_tasks(app)
    results = [tasks.echo.apply_async(task_id="same") for _ in range(3)]

    results[0].revoke()
    run_all(app)

    assert tasks.calls == []


def test_revoking_a_finished_call_keeps_its_result(app):
    result = declare_tasks(app).echo.delay(1)
    run_all(app)

    result.revoke()

    assert app.AsyncResult(result.id).get() == 1


def test_saved_group_needs_no_worker_and_is_no_work(app, caplog):
    caplog.set_level(logging.INFO)
    saved = app.GroupResult("group", [app.AsyncResult("part")])

    before = app.queue.stats()

    saved.save()

    assert app.GroupResult.restore("group") == saved
    assert [task.status for task in app.queue.list()] == ["archived"]
    assert app.queue.stats() == before
    assert not caplog.records
    saved.delete()
    assert app.GroupResult.restore("group") is None


def store_everything(app):
    """Make calls that store each kind of data: large values, states, groups and further tasks."""
    tasks = declare_tasks(app)

    @app.task(bind=True)
    def busy(self, text):
        self.update_state(state="PROGRESS", meta=text)
        if not self.request.retries:
            raise self.retry(args=[text + "y"], countdown=0)
        return text

    header = group(busy.s("x" * 100_000), tasks.echo.s("z"))
    result = (header | tasks.echo.s()).delay()
    result.parent.save()
    tasks.fail.apply_async(link_error=tasks.echo.si())
    app.control.revoke("never sent")
    app.worker.drain(retries=True)
    return result


def test_pruning_removes_all_that_calls_have_stored(app, clock):
    result = store_everything(app)
    assert result.get() == ["x" * 100_000 + "y", "z"]

    clock.advance(days=2)
    queue_without_app(app).prune(older_than=timedelta(days=1))

    assert [each.key for each in walk(app.queue.store, "")] == [CONTROL, DOORBELL]


def test_copy_of_the_queue_has_the_results_and_groups(app, make_app):
    result = store_everything(app)
    target = make_app(Queue(MemoryStore(FakeClock(app.queue.now()))))

    app.queue.copy_to(target.queue)
    app.GroupResult(result.parent.id, []).save()
    app.queue.copy_to(target.queue)

    assert target.AsyncResult(result.id).get() == result.get()
    assert target.AsyncResult(result.parent.results[0].id).get().endswith("y")
    assert target.GroupResult.restore(result.parent.id).results == []
