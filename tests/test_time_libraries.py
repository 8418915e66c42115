"""Times from freezegun, time-machine and pendulum work wherever a plain time does."""

import subprocess
import sys
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import pytest

from buquet import (
    LossyValueWarning,
    Registry,
    RescheduleError,
    RetryPolicy,
    Sweeper,
    Worker,
    connect,
)
from buquet.testing import FakeClock

pytestmark = pytest.mark.long  # the libraries are in that group

FROZEN_AT = "2031-05-06T07:08:09.123456+00:00"


def declare_tasks(at, span):
    tasks = Registry()
    policy = RetryPolicy(initial_seconds=span(1), max_seconds=span(9))

    @tasks.task("echo", timeout_seconds=span(60), retry_policy=policy)
    def echo(plain, typed: datetime, length: timedelta) -> datetime:
        assert (plain, length) == (typed, timedelta(seconds=5))
        return typed

    @tasks.task("later")
    def later(context):
        if not context.task.reschedule_count:
            raise RescheduleError(span(60), span(60))

    @tasks.periodic(every=span(7200), starts_at=at(50), ends_at=at(60), ttl=span(60))
    def tick(): ...

    return tasks, echo, later


def use_every_time_option(url, at, span):
    """Pass `at(hours from now)` and `span(seconds)` to each option that takes a time."""
    use_queue(url, at, span)
    use_test_modes(url, at, span)


def use_queue(url, at, span):
    tasks, echo, later = declare_tasks(at, span)
    with connect(url) as queue:
        tasks.bind(queue)
        worker = Worker(queue, tasks, lease=span(60), grace=span(5), prune_after=span(86400))
        now = datetime.now(UTC)
        echoed = echo.using(expires_at=at(1), unique=True, unique_for=span(60)).submit(
            now, now, timedelta(seconds=5)
        )
        rescheduled = later.using(ttl=span(600)).submit()
        start, end = at(1), at(2)
        waiting = later.using(schedule_at=start, expires_at=end).submit()
        delayed = later.using(delay=span(3600), ttl=span(60)).submit()
        queue.cancel(delayed.id)
        queue.replay(delayed.id, expires_at=end)
        copy = queue.resubmit(queue.cancel(delayed.id).id, schedule_at=start, expires_at=end)
        saved = queue.schedules.save("a", "tick", every=span(60), starts_at=start, ends_at=end)
        queue.schedules.save("b", "tick", cron="0 * * * *", starts_at=at(24))
        queue.schedules.plan(span(5000))
        worker.declare_schedules()
        worker.drain()
        queue.pause("other", duration=span(60))
        Sweeper(queue, prune_after=span(86400)).sweep_once(ahead=span(60))
        queue.prune(older_than=span(86400))

        assert echo.result(queue.wait(echoed.id, timeout=span(5))) == now
        assert queue.get(rescheduled.id).reschedule_count == 1
        for task in (waiting, queue.get(waiting.id), queue.get(copy.id)):
            assert (task.available_at, task.expires_at) == (start, end)
            assert task.is_expired_at(at(3))
        assert queue.schedules.get("a").starts_at == saved.next_run(at(0)) == start
        assert next(saved.back_from(start)) == start
        assert queue.schedules.get("b").next_run(at(0)) > at(23)
        assert (
            len(list(queue.list(task_type="later", since=at(-1), until=at(4), due_after=at(-1))))
            == 4
        )


def use_test_modes(url, at, span):
    tasks, echo, _ = declare_tasks(at, span)
    now, start = datetime.now(UTC), at(1)
    with connect(url, immediate=True) as queue:
        tasks.bind(queue)
        Worker(queue, tasks)
        task = echo.using(expires_at=at(1)).submit(now, now, timedelta(seconds=5))
        assert queue.get(task.id).status == "completed"

    clock = FakeClock(start, skew=span(0))
    clock.advance(span(3600))
    assert abs(clock.now() - start - timedelta(hours=1)) < timedelta(milliseconds=1)


def plain_time(hours):
    return datetime.now(UTC) + timedelta(hours=hours)


def plain_span(seconds):
    return timedelta(seconds=seconds)


@pytest.fixture(params=["memory:", "sqlite:///{}/queue.db"], ids=["memory", "sqlite"])
def url(request, tmp_path):
    return request.param.format(tmp_path)


def test_options_work_under_freezegun(url):
    import freezegun

    with freezegun.freeze_time(FROZEN_AT):
        use_every_time_option(url, plain_time, plain_span)


def test_options_work_under_time_machine(url):
    import time_machine

    with time_machine.travel(datetime.fromisoformat(FROZEN_AT), tick=False):
        use_every_time_option(url, plain_time, plain_span)


@pytest.mark.parametrize("zone", ["UTC", "Europe/Berlin"])
def test_options_take_pendulums_values(url, zone):
    import pendulum

    use_every_time_option(
        url,
        lambda hours: pendulum.now(zone).add(hours=hours),
        lambda seconds: pendulum.duration(seconds=seconds),
    )


FIRST_USE_WHILE_FROZEN = f"""
import freezegun

with freezegun.freeze_time({FROZEN_AT!r}):
    from tests.test_time_libraries import *

    use_every_time_option("memory:", plain_time, plain_span)
use_every_time_option("memory:", plain_time, plain_span)
"""


def test_buquet_works_after_it_was_imported_under_freezegun(request):
    command = [sys.executable, "-W", "error::UserWarning", "-c", FIRST_USE_WHILE_FROZEN]

    subprocess.run(command, cwd=request.config.rootpath, check=True)


@pytest.fixture
def tasks(queue):
    registry = Registry()
    registry.bind(queue)
    return registry


class Money(Decimal):
    pass


def test_argument_that_would_lose_its_subclass_gets_a_warning(tasks):
    import pendulum

    @tasks.task
    def keep(plain=None, at: datetime | None = None, day: date | None = None, span: timedelta = 0):
        pass

    for name, value in [
        ("plain", pendulum.now("Europe/Berlin")),
        ("plain", Money(1)),
        ("at", pendulum.now("UTC")),
        ("day", pendulum.date(2030, 1, 2)),
        ("span", pendulum.duration(hours=1)),
    ]:
        with pytest.warns(LossyValueWarning, match=f"{name} is of type {type(value).__name__}"):
            keep.submit(**{name: value})


@pytest.mark.filterwarnings("error")
def test_argument_that_is_annotated_with_its_subclass_arrives_without_a_warning(tasks):
    import pendulum

    def keep(at):
        return type(at).__name__

    keep.__annotations__ = {"at": pendulum.DateTime}
    task = tasks.task(keep).submit(pendulum.now("Europe/Berlin"))
    Worker(tasks.queue, tasks).drain()

    assert tasks.queue.get(task.id).output == "DateTime"


@pytest.mark.filterwarnings("error")
def test_freezeguns_values_get_no_warning_after_the_freeze(tasks):
    import freezegun

    with freezegun.freeze_time(FROZEN_AT):
        now = datetime.now(UTC)
        today = now.date()

    assert type(now).__name__ == "FakeDatetime"
    assert tasks.task("keep")(lambda value: None).submit([now, today])
