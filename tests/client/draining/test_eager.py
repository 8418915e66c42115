"""Eager mode ends, and touches only what a submit leads to."""

from datetime import timedelta

import pytest

from buquet import (
    InvalidOptions,
    Limit,
    Registry,
    RescheduleError,
    RetryableError,
    TaskFailed,
    Worker,
    connect,
)

HOUR = timedelta(hours=1)


@pytest.fixture
def tasks(monkeypatch):
    monkeypatch.setattr("buquet.client.draining.eager.MAX_EAGER_REPEATS", 20)
    registry = Registry()
    Worker(connect("memory:", immediate="eager"), registry)
    return registry


@pytest.mark.parametrize(
    "way",
    [
        "reschedule",
        "submit",
        pytest.param("delay", marks=pytest.mark.long),
        pytest.param("twice", marks=pytest.mark.long),
        pytest.param("mutual", marks=pytest.mark.long),
        "hook",
        "retry",
    ],
)
def test_a_task_that_repeats_for_ever_ends_with_an_error(tasks, way):
    other = tasks.task("other")(lambda: again.submit().id)
    tasks.on_success(lambda task: way == "hook" and again.submit())

    @tasks.task(max_retries=10**6)
    def again():
        if way in ("reschedule", "retry"):
            raise RescheduleError(60) if way == "reschedule" else RetryableError(delay=60)
        calls = {"submit": [again], "twice": [again] * 2, "delay": [again.using(delay=HOUR)]}
        for each in {**calls, "mutual": [other], "hook": []}[way]:
            each.submit()

    with pytest.raises(RecursionError, match="more than 20 times"):
        again.submit()

    assert list(tasks.queue.list(["pending", "running"])) == []
    assert tasks.task("fine")(lambda: 1).using(ttl_seconds=0).submit().status == "expired"


@pytest.mark.long
def test_wide_delayed_workflow_is_not_treated_as_infinite_loop(tasks):
    leaf = tasks.task("leaf", delay=HOUR)(lambda: 1)
    part = tasks.task("part", delay=HOUR)(lambda: leaf.submit().id)
    root = tasks.task("root")(
        lambda: leaf.using(depends_on=part.submit_many([{}] * 25)).submit().id
    )

    root.submit()

    assert [task.status for task in tasks.queue.list()] == ["completed"] * 52


@pytest.mark.parametrize("by", ["hook", "handler"])
@pytest.mark.parametrize("child", ["job", "other"])
def test_one_follow_up_per_task_is_not_treated_as_infinite_loop(tasks, by, child):
    def follow_up(task):
        if task.input["is_first"]:
            tasks.queue.submit(child, {"is_first": False})

    def handler(is_first, context):
        if by == "handler":
            follow_up(context.task)

    job = tasks.task("job")(handler)
    tasks.task("other")(lambda is_first: None)
    if by == "hook":
        tasks.on_success(follow_up)

    job.submit_many([{"is_first": True}] * 25)

    assert [task.status for task in tasks.queue.list()] == ["completed"] * 50


def test_a_failure_without_an_exception_or_of_an_inner_task_is_raised(tasks):
    @tasks.task(max_reschedules=2)
    def inner():
        raise RescheduleError(60)

    with pytest.raises(TaskFailed, match="more than 2 times"):
        tasks.task("outer")(lambda: inner.submit().id).submit()


def test_runs_of_a_schedule_keep_their_times(tasks):
    job = tasks.task("job")(lambda: 1)
    soon = tasks.queue.now() + timedelta(minutes=2)
    tasks.queue.schedules.save("hourly", "job", every=HOUR, starts_at=soon)

    job.submit()

    assert [task.available_at for task in tasks.queue.list("pending")] == [soon]


@pytest.mark.parametrize("delay", ["60", True, float("nan"), timedelta(days=400)])
def test_a_wrong_delay_is_refused(delay):
    with pytest.raises(InvalidOptions, match="at most a year"):
        RetryableError("busy", delay=delay)


def test_a_rate_takes_a_period():
    assert Limit("api", rate="100/15m").spacing == 9
    for wrong in ("1/0m", "1/1.5h", "1/2d"):
        with pytest.raises(InvalidOptions, match=wrong):
            Limit("api", rate=wrong)


@pytest.mark.parametrize("wrong", [{"max_retries": -1}, {"aliases": ["a"]}, {"queue_name": "a,b"}])
def test_a_registry_refuses_wrong_defaults(wrong):
    with pytest.raises(InvalidOptions):
        Registry(**wrong)
