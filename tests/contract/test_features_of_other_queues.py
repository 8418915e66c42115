"""What applications bring from other queues: routing, signals, `self.retry` and eager mode."""

from datetime import timedelta

import pytest

from buquet import ConfigurationError, Sweeper, Worker, current_context
from tests.contract.ways import DECLARE, RUN, over

FUNCTIONS = DECLARE[1:]
HOUR = timedelta(hours=1)

HOOKS = """
    heard, inside = [], []
    for event in ("start", "success", "error", "retry", "failed", "expired"):
        getattr(tasks, f"on_{event}")(lambda task, *_, event=event: heard.append((task.id, event)))

    @tasks.on_startup
    def connect_to_database():
        inside.append("startup")

    @tasks.middleware
    def surround(context):
        context.tenant = "north"
        yield
"""


def heard_of(app, task):
    return sorted(event for task_id, event in app.module.heard if task_id == task.id)


@over(FUNCTIONS, ["single"], RUN)
def test_a_registry_has_hooks_and_middleware_for_its_own_functions(app):
    body = "if n: raise RetryableError('busy', delay=0)\nreturn [current_context().tenant, *inside]"
    app.deploy(body, above=HOOKS)
    app.worker.task("foreign")(lambda input, context: hasattr(context, "tenant"))

    good, bad, late, foreign = app.run(
        app.submit(),
        app.submit({"n": 1}, max_retries=1),
        app.submit(ttl_seconds=0),
        app.queue.submit("foreign"),
    )

    assert (good.result(), foreign.result()) == (["north", "startup"], False)
    assert heard_of(app, good) == ["start", "success"]
    assert heard_of(app, bad) == ["error", "error", "failed", "retry", "start", "start"]
    assert (heard_of(app, late), heard_of(app, foreign)) == (["expired"], [])
    assert current_context() is None


@over(FUNCTIONS, ["single"])
def test_a_sweep_calls_the_hooks_of_a_registry_after_a_rename(app):
    app.deploy(name="old")
    task = app.submit(ttl_seconds=0)
    app.deploy(options=f"aliases=[{app.name!r}]", above=HOOKS)

    Sweeper(app.queue).sweep_once(full=True)

    assert heard_of(app, task) == ["expired"]


@over(("registry", "flask"))
def test_a_function_overrides_its_registry(app):
    app.deploy(
        "raise KeyError",
        "max_retries=7",
        defaults="max_retries=0, priority=4, ttl_seconds=3600, give_up_on=KeyError",
    )

    [task] = app.run(app.submit(ttl=2 * HOUR))

    declared = (7, 4) if app.keeps("function defaults apply") else (7, 0)
    assert (task.max_retries, task.priority) == declared
    assert (task.status, task.expires_at - task.available_at) == ("failed", 2 * HOUR)


@over(run=("drain", "thread"))
def test_a_worker_serves_the_queues_that_it_names(app, caplog):
    app.deploy(options="queue_name='mail'")
    app.worker.task("other")(lambda input: None)
    tasks = app.submit(), app.queue.submit("other")

    app.serve(queue_names=["default"])
    assert [task.status for task in app.run(*tasks)] == ["pending", "completed"]
    assert "no handler" not in caplog.text
    app.serve(queue_names=["mail"])
    assert app.run(*tasks)[0].status == "completed"
    app.serve(queue_names=["mial"])
    with pytest.raises(ConfigurationError, match=r"'mial'\. Configured queues: default, mail"):
        app.run()


@over(["registry"], ["single"], ["drain", "isolated"])
def test_patterns_select_among_the_functions_of_a_queue(app):
    app.deploy(options="queue_name='mail'", above="tasks.task('a', queue_name='mail')(lambda: 1)")
    app.worker = Worker(app.queue, app.module.tasks, queue_names=["mail"])
    app.serve(task_types=("jobs_*",))

    tasks = app.run(app.submit(), app.queue.submit("a"))

    assert [task.status for task in tasks] == ["completed", "pending"]


@over(submit=["single"], run=RUN)
def test_a_retry_with_a_delay_uses_an_attempt_and_keeps_its_cause(app):
    app.deploy("raise RetryableError('busy', delay=timedelta(minutes=n)) from OSError('full')")
    task, late = app.run(app.submit({"n": 7}, max_retries=3), app.submit({"n": 61}, ttl=HOUR))

    for attempt in (1, 2, 3):
        assert (task.attempt, task.available_at - task.updated_at) == (
            attempt,
            timedelta(minutes=7),
        )
        assert [each.id for each in app.queue.list(retrying=True)] == [task.id]
        [task] = app.run_later(task)

    assert (task.status, task.attempt) == ("failed", 4)
    assert "busy" in task.last_error
    assert "OSError: full" in task.last_traceback
    assert late.expiry_reason == "retry too late"


@over(submit=["single"])
def test_a_retry_with_a_delay_waits_for_a_rate_with_a_period(app):
    app.deploy("raise RetryableError('busy', delay=0)", "limit=Limit('api', rate='2/15m')")

    [task] = app.run(app.submit())

    assert (task.status, task.attempt) == ("pending", 1)


@over(submit=("single", "many", "name", "commit", "outbox"), run=["eager"])
def test_eager_mode_waits_for_nothing_and_raises_the_last_exception(app):
    app.deploy("if context.attempt <= n: raise KeyError(context.attempt)\nreturn context.attempt")

    assert app.submit({"n": 2}, delay=HOUR).result() == 3
    with pytest.raises(KeyError, match="4"):
        app.submit({"n": 9})
    assert app.submit().result() == 1


@over(FUNCTIONS, ["single"])
@pytest.mark.parametrize(
    ("option", "ours"),
    [("bind", "current_context"), ("name", "name first|path"), ("retries", "max_")],
)
def test_api_names_of_other_libraries_suggest_buquet_equivalent(app, option, ours):
    with pytest.raises(TypeError, match=rf"'{option}'\. (?!Valid).*({ours})"):
        app.deploy(options=f"{option}=1")
    app.deploy()
    with pytest.raises(AttributeError, match=r"Write \.(submit|enqueue)"):
        app.function.delay()


@over(submit=["single"], run=["thread", "isolated"])
def test_progress_is_stored_with_its_data_ahead_of_the_regular_heartbeat(app):
    app.deploy("""
        context.report_progress(0.5, "half", data={"sent": [30]})
        own = current_context()
        while not (seen := own.queue.progress(own.task.id)):
            time.sleep(0.02)
        return [seen.text, seen.data, *own.queue.workers()[0].names.values()]
    """)

    (task,) = app.run(app.submit(timeout_seconds=15, max_retries=0))

    assert task.result() == ["half", {"sent": [30]}, task.name]
