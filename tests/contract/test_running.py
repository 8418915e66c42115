"""What becomes of a task, however it is declared, submitted and run."""

from datetime import date, timedelta

import pytest
from django.tasks.signals import task_finished

from buquet import BuquetError
from tests.contract.ways import RUN, over

HOUR = timedelta(hours=1)


@over(submit=["single"], run=RUN)
def test_attempt_outcome_determines_task_status_and_hooks(app):
    app.deploy(
        """
        if n == "cancel":
            context.queue.cancel(context.task.id)
        errors = dict(
            passing=OSError(), cancel=OSError(), hopeless=FileNotFoundError(), other=KeyError(),
            permanent=PermanentError("no"), retryable=RetryableError("yet"),
            later=RescheduleError(timedelta(minutes=5)), give_in=CancelledError(context.task.id),
        )
        if n in errors:
            raise errors[n]
        return object() if n == "unstorable" else n
        """,
        "retry_on=OSError, give_up_on=FileNotFoundError, retry_policy=RetryPolicy(600)",
    )
    heard = []
    for event in ("success", "retry", "failed"):
        getattr(app.worker, f"on_{event}")(lambda task, event=event: heard.append((task.id, event)))
    expected = {
        "fine": ("completed", ["success"]),
        "later": ("pending", []),
        **dict.fromkeys(("passing", "retryable"), ("failed", ["retry", "failed"])),
        **dict.fromkeys(("hopeless", "other", "permanent", "unstorable"), ("failed", ["failed"])),
        **dict.fromkeys(("cancel", "give_in"), ("cancelled", [])),
    }

    tasks = app.run_later(*app.run(*(app.submit({"n": n}, max_retries=1) for n in expected)))

    assert {
        n: (task.status, [event for task_id, event in heard if task_id == task.id])
        for n, task in zip(expected, tasks, strict=True)
    } == expected
    assert tasks[1].available_at - tasks[1].updated_at == timedelta(minutes=5)


@over(submit=["single"], run=RUN)
def test_task_resumes_from_last_progress_and_shutdown_is_not_a_failure(app, caplog):
    app.deploy(
        """
        context.raise_if_stopping()
        if last := context.task.last_progress:
            return last.data
        context.report_progress(0.5, data=[n])
        raise WorkerStopping
        """
    )
    errors = []
    app.worker.on_error(lambda task, error: errors.append(error))

    [task] = app.run(app.submit({"n": 7}, max_retries=0))

    assert (task.result(), task.attempt, task.last_progress) == ([7], 1, None)
    assert not errors
    assert "WorkerStopping" not in caplog.text


@over(["django"], ["single"])
def test_shutdown_during_coroutine_sends_django_no_failure(app, caplog):
    app.deploy(
        above="""
        @task(takes_context=True)
        async def resume(context):
            if not context.task.last_progress:
                context.report_progress(0.5)
                raise WorkerStopping
        """
    )
    ends = []

    def receive(task_result, **_):
        ends.append((task_result.status, task_result.errors))

    task_finished.connect(receive)
    app.run(app.module.resume.enqueue())
    task_finished.disconnect(receive)

    assert ends == [("SUCCESSFUL", [])]
    assert "WorkerStopping" not in caplog.text


@over(run=RUN)
@pytest.mark.usefixtures("_no_garbage_collection")
def test_a_timeout_ends_an_attempt(app):
    is_enforced = app.keeps("timeouts are enforced")
    app.deploy("for _ in range(n): time.sleep(0.01)", "timeout_seconds=0.02")

    [task] = app.run(app.submit({"n": 3000 if is_enforced else 4}, max_retries=0))

    assert task.status == ("failed" if is_enforced else "completed")
    assert ("timeout" in (task.last_error or "")) == is_enforced


@over(run=RUN)
def test_a_late_task_expires_and_a_cancelled_one_never_starts(app):
    app.deploy()
    expired, cancelled = [], []
    app.worker.on_expired(lambda task: expired.append(task.id))
    app.worker.on_cancelled(lambda task: cancelled.append(task.id))
    app.queue.pause(app.name)
    late = app.submit(ttl=timedelta(milliseconds=1))
    timely, unwanted = app.submit(ttl=HOUR), app.submit()
    app.queue.cancel(unwanted.id)
    app.queue.resume(app.name)

    tasks = app.run_later(late, timely, unwanted)

    assert [task.status for task in tasks] == ["expired", "completed", "cancelled"]
    assert [task.attempt for task in tasks] == [0, 1, 0]
    assert (expired, cancelled) == ([late.id], [unwanted.id])


@over(run=RUN)
def test_a_shared_limit_holds_for_each_value(app):
    app.deploy(
        """
        import os
        os.mkdir(f"{__file__}.{n}")  # which fails if another task has it
        time.sleep(0.02)
        os.rmdir(f"{__file__}.{n}")
        """,
        "limit=Limit('api', concurrency=1, per='n')",
    )

    tasks = app.run(*(app.submit({"n": 1}, max_retries=0) for _ in range(3)))

    assert [task.status for task in tasks] == ["completed"] * 3


@over(run=("drain", "immediate"))
@pytest.mark.parametrize(
    ("limit", "started"),
    [
        pytest.param("rate='1/h'", 1, marks=pytest.mark.long),
        ("limit=Limit('api', rate='1/h', per='n')", 2),
    ],
)
def test_a_rate_holds_tasks_back(app, limit, started):
    app.deploy(options=limit)

    tasks = app.run(*(app.submit({"n": n}) for n in (1, 1, 2)))

    assert sum(task.attempt for task in tasks) == started


@over(run=RUN)
def test_a_task_waits_for_its_dependency_and_ends_with_it(app):
    app.deploy("return 6 // n + sum(each.output for each in context.dependencies)")
    good, bad = (app.submit({"n": n}, way="single", max_retries=0) for n in (2, 0))
    if not app.keeps("a task can have dependencies"):
        with pytest.raises(TypeError, match="depends_on"):
            app.submit(depends_on=good.id)
        return

    tasks = app.run(
        *(app.submit({"n": 1}, depends_on=each.id, priority=100) for each in (good, bad))
    )

    assert [(task.status, task.output) for task in tasks] == [("completed", 9), ("cancelled", None)]


@over(run=RUN)
def test_a_renamed_function_runs_its_old_tasks_with_their_values(app):
    value = {"text": "zoë\n\0", "numbers": [2**70, -0.5, None, True], "": {}}
    app.deploy(name="old")
    app.queue.pause()
    task = app.submit({"n": value})
    app.deploy("return [n, more]", f"aliases=[{app.name!r}]", parameters="n, more=1")
    app.queue.resume()

    assert app.run_later(task)[0].result() == [value, 1]


@over(run=RUN)
def test_a_value_arrives_as_it_is_annotated(app):
    day = date(2030, 1, 31)
    if app.keeps("values have their annotated types"):
        app.deploy("return n + timedelta(1)", parameters="n: date", returns=" -> date")
        assert app.function.result(*app.run(app.submit({"n": day}))) == date(2030, 2, 1)
    else:
        app.deploy("return type(n).__name__", parameters="n: date")
        with pytest.raises((TypeError, BuquetError), match="date"):
            app.submit({"n": day}, way="single")
        assert app.run(app.submit({"n": str(day)}))[0].result() == "str"


@over(("registry", "site", "django", "flask"), ["single"], RUN)
def test_a_call_that_the_code_does_not_know_waits_for_newer_code(app):
    app.deploy(parameters="n, m")
    app.queue.pause()
    task = app.submit({"n": 1, "m": 2})
    app.deploy()
    app.queue.resume()

    [task] = app.run_later(task)

    waits = app.keeps("a task waits for newer code")
    assert (task.status, task.attempt) == (("pending", 0) if waits else ("failed", 1))


@over(submit=["many"], run=RUN)
def test_no_task_starts_after_a_handler_has_paused_its_function(app):
    app.deploy(
        """
        context.queue.pause(context.task.name, duration=600)
        raise RescheduleError(600)
        """
    )
    app.serve(threads=1)
    submitted = app.queue.submit_many([app.prepare({"n": n}) for n in range(5)])
    if app.runs == "drain":
        app.worker.drain()
    elif app.runs != "immediate":
        app.worker.run(burst=True)

    assert sum(app.queue.get(task.id).reschedule_count for task in submitted) == 1
    assert list(app.queue.paused()) == [app.name]
