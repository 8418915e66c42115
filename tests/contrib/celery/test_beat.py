"""Workers run `beat_schedule` at the times at which `celery beat` would."""

from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from celery.beat import BeatLazyFunc
from celery.schedules import crontab, schedule

from buquet import ConfigurationError, Sweeper
from tests.contrib.celery.apps import declare, declare_tasks


def run_for(app, span, step):
    app.worker.declare_schedules()
    end = app.queue.now() + span
    while app.queue.now() < end:
        app.queue.store.clock.advance(step)
        Sweeper(app.queue).sweep_once()
        app.worker.drain()


def test_interval_runs_under_the_tasks_name_but_not_at_the_first_deploy(app, clock):
    clock.advance(7)
    tasks = declare_tasks(app)
    entry = {"task": "add", "schedule": 60, "args": (1,), "kwargs": {"right": 2}}
    app.conf.beat_schedule = {"Add / each minute": entry | {"options": {"expires": 45}}}

    app.worker.declare_schedules()
    assert app.worker.drain().done == {}
    run_for(app, timedelta(minutes=2), 30)

    done = list(app.queue.list("completed"))
    assert [task.name for task in done] == ["add", "add"]
    assert done[0].expires_at - done[0].available_at == timedelta(seconds=45)
    assert app.AsyncResult(done[0].id).get() == 3
    assert tasks.calls == [("add", 1)] * 2


def test_crontab_uses_the_apps_time_zone(make_app):
    app = make_app(timezone="Asia/Tokyo")
    app.add_periodic_task(crontab(minute="30", hour="7,19"), declare_tasks(app).echo.s(), name="a")

    [saved] = app.worker.declare_schedules()

    first = next(saved.after(datetime(2040, 1, 1, tzinfo=UTC))).astimezone(ZoneInfo("Asia/Tokyo"))
    assert (first.hour, first.minute) == (19, 30)


def test_runs_have_the_priority_of_their_route(make_app):
    app = make_app(task_routes={"echo": {"queue": "celery", "priority": 7}})
    declare_tasks(app)
    app.conf.beat_schedule = {"a": {"task": "echo", "schedule": 60}}

    assert [saved.priority for saved in app.worker.declare_schedules()] == [7]


def test_crontab_needs_both_its_days_to_match(app):
    days = []
    declare(app, "report")(lambda: days.append(app.queue.now()))
    first_monday = crontab(minute=0, hour=0, day_of_month="1-7", day_of_week="mon")
    app.conf.beat_schedule = {"report": {"task": "report", "schedule": first_monday}}

    run_for(app, timedelta(days=40), timedelta(hours=12))

    assert 1 <= len(days) <= 2
    assert all(day.weekday() == 0 and day.day <= 7 for day in days)


def test_entry_with_other_options_is_sent_through_celery(app, clock):
    clock.advance(7)
    tasks = declare_tasks(app)
    options = {"queue": "reports", "link": tasks.add.s(1)}
    entry = {"task": "echo", "schedule": 60, "args": [BeatLazyFunc(lambda: 5)], "options": options}
    app.conf.beat_schedule = {"lazy": entry}

    run_for(app, timedelta(minutes=1), 30)

    assert tasks.calls == [("echo", 5), ("add", 5, 1)]
    assert [task.queue_name for task in app.queue.list(task_type="echo")] == ["reports"]


def test_retry_of_a_scheduled_run_stays_in_its_task(app, clock):
    @app.task(bind=True, name="flaky", time_limit=9)
    def flaky(self):
        if not self.request.retries:
            raise self.retry(countdown=1)

    clock.advance(7)
    app.conf.beat_schedule = {"flaky": {"task": "flaky", "schedule": 60}}

    run_for(app, timedelta(seconds=80), 10)

    assert [task.attempt for task in app.queue.list("completed")] == [2]


def test_changing_a_schedule_revokes_nothing(app, record_signal):
    declare_tasks(app)
    revoked = record_signal("task_revoked")
    app.conf.beat_schedule = {"a": {"task": "echo", "schedule": 10}}
    app.worker.declare_schedules()

    app.queue.schedules.delete("a")

    assert list(app.queue.list("cancelled")) != []
    assert revoked == []


class Sunset(schedule):
    """Stands for solar and other custom schedules."""


@pytest.mark.parametrize("when", [Sunset(60), crontab(nowfun=datetime.now)])
def test_schedule_that_workers_cannot_follow_is_refused(app, when):
    app.conf.beat_schedule = {"dusk": {"task": "echo", "schedule": when}}

    with pytest.raises(ConfigurationError, match=r"'dusk'.*beat_scheduler"):
        _ = app.worker


def test_other_scheduler_gets_the_schedule(make_app):
    entry = {"task": "echo", "schedule": Sunset(60)}
    app = make_app(beat_scheduler="django_celery_beat:Scheduler", beat_schedule={"a": entry})

    assert app.worker.declare_schedules() == []


def test_kept_backend_is_cleaned_up_as_under_beat(app_with_each_backend):
    app = app_with_each_backend

    names = [saved.name for saved in app.worker.declare_schedules()]

    assert names == (["celery.backend_cleanup"] if app.conf.result_backend else [])
