"""Celery's scheduler sends each run of `beat_schedule` once, however many schedulers there are."""

from datetime import timedelta
from itertools import count
from zoneinfo import ZoneInfo

import celery.beat
import pytest
from celery.beat import BeatLazyFunc
from celery.schedules import BaseSchedule, crontab, schedstate

from buquet import Queue, StoreUnavailable, StoreUnclear, Sweeper
from buquet.client.schedules import Periodic
from buquet.clock import EPOCH
from buquet.contrib.celery import beat
from buquet.contrib.celery.scheduler import Scheduler
from buquet.core.schedule import why_no_next_run
from buquet.testing import Crash, FaultyStore
from tests.contrib.celery.apps import declare, declare_tasks, run_all

MINUTELY = {"task": "echo", "schedule": 60}


def tick_for(clock, seconds, *schedulers):
    """Tick as `celery beat` does, and let the planner look at the schedules too."""
    ends_at = clock.monotonic() + seconds
    while clock.monotonic() < ends_at:
        wait = min(scheduler.tick() for scheduler in schedulers)
        schedulers[0].app.queue.schedules.plan()
        clock.advance(min(wait, ends_at - clock.monotonic()) + 0.001)


def run_times(app, since):
    """Return the seconds from `since` to each call that was sent or planned, and not cancelled."""
    calls = [task for task in app.queue.list(task_type="echo") if task.status != "cancelled"]
    return sorted(round((task.available_at - since).total_seconds()) for task in calls)


def test_interval_first_runs_after_one_interval(make_app, clock):
    clock.advance(days=20, hours=23, minutes=59)
    app = make_app(beat_schedule={"a": {"task": "echo", "schedule": timedelta(weeks=3)}})
    started_at = clock.now()

    for _ in range(43):  # each worker lives for a day
        Scheduler(app).tick()
        clock.advance(days=1)

    assert run_times(app, started_at) == [21 * 86400, 42 * 86400]


def test_call_has_the_entrys_arguments_and_options(app, clock):
    tasks = declare_tasks(app)
    options = {"expires": 45, "link": tasks.add.s(1)}
    entry = MINUTELY | {"args": [BeatLazyFunc(lambda: 5)], "options": options}
    app.conf.beat_schedule = {"Echo / each minute": entry}

    tick_for(clock, 61, Scheduler(app))
    run_all(app)

    assert tasks.calls == [("echo", 5), ("add", 5, 1)]
    [call] = app.queue.list(task_type="echo")
    assert (call.expires_at - call.created_at).total_seconds() == pytest.approx(45, abs=0.1)


@pytest.mark.parametrize(
    ("settings", "nowfun_zone"),
    [
        ({"timezone": "Asia/Tokyo"}, None),
        ({"timezone": "Asia/Tokyo", "enable_utc": False}, None),
        ({"timezone": "Asia/Tokyo"}, "Asia/Tokyo"),
    ],
)
def test_crontab_runs_in_the_apps_time_zone(make_app, clock, settings, nowfun_zone):
    app = make_app(**settings)
    app.now = lambda: clock.now().astimezone(app.timezone)
    nowfun = nowfun_zone and (lambda: clock.now().astimezone(ZoneInfo(nowfun_zone)))
    when = crontab(minute="30", hour="7,19", nowfun=nowfun)
    app.add_periodic_task(when, declare_tasks(app).echo.s(), name="a")
    app.worker.declare_schedules()

    tick_for(clock, 86400, Scheduler(app))

    local = [task.created_at.astimezone(ZoneInfo("Asia/Tokyo")) for task in app.queue.list()]
    assert sorted((each.hour, each.minute) for each in local) == [(7, 30), (19, 30)]


class Sunset(BaseSchedule):
    """Stands for solar and other custom schedules. Its times are naive."""

    def is_due(self, last_run_at):
        seconds = 100 - (self.now() - last_run_at).total_seconds()
        return schedstate(seconds <= 0, seconds if seconds > 0 else 100)


class Broken(BaseSchedule):
    def is_due(self, _last_run_at):
        raise ValueError("no sun")


def test_custom_schedule_runs_beside_broken_entries(app, clock, caplog):
    sunset = Sunset(nowfun=lambda: clock.now().replace(tzinfo=None))
    app.conf.beat_schedule = {
        "malformed": {"task": "echo", "schedule": "daily"},
        "broken": {"task": "echo", "schedule": Broken()},
        "unsendable": MINUTELY | {"args": [object()]},
        "dusk": {"task": "echo", "schedule": sunset},
    }
    declare_tasks(app)
    started_at = clock.now()
    app.worker.declare_schedules()

    tick_for(clock, 250, Scheduler(app))

    assert run_times(app, started_at) == [100, 200]
    assert all(text in caplog.text for text in ("'malformed'", "no sun", "not JSON serializable"))


def test_many_schedulers_publish_each_run_once(make_app, clock, record_signal):
    app = make_app(beat_schedule={"a": MINUTELY, "b": {"task": "echo", "schedule": crontab()}})
    published = record_signal("before_task_publish")
    started_at = clock.now()

    tick_for(clock, 190, Scheduler(app), Scheduler(app), Scheduler(app))

    assert run_times(app, started_at) == [60, 60, 120, 120, 180, 180]
    assert len(published) == 6


def test_scheduler_reads_the_store_only_for_a_due_run(make_app, clock):
    store = Interrupted(make_app().queue.store)
    app = make_app(Queue(store), beat_schedule={"a": {"task": "echo", "schedule": 86400}})
    scheduler = Scheduler(app)
    scheduler.tick()
    calls_at_start = store.call_count

    for _ in range(100):
        clock.advance(scheduler.tick())

    assert store.call_count == calls_at_start


class Interrupted(FaultyStore):
    """Calls `interrupt` in place of one store call, and passes it the function for that call."""

    call_count = 0
    interrupt_at = None
    interrupt = None

    def _call(self, _op, _key, act):
        self.call_count += 1
        return self.interrupt(act) if self.call_count == self.interrupt_at else act()


def die(_act):
    raise Crash


def fail(_act):
    raise StoreUnavailable("down")


def lose_response(act):
    act()
    raise StoreUnclear("no response")


@pytest.mark.parametrize("fault", ["kill", "outage", "lost response", "race", "stall"])
def test_run_is_sent_once_whichever_store_call_is_interrupted(make_app, clock, fault):
    for number in count(1):
        app = make_app(beat_schedule={"a": {"task": "echo", "schedule": 600}})
        tasks = declare_tasks(app)
        store = Interrupted(app.queue.store)
        first = Scheduler(make_app(Queue(store), beat_schedule=app.conf.beat_schedule))
        first.tick()
        clock.advance(601)

        def let_another_work(act, app=app):
            tick_for(clock, 30 if fault == "stall" else 0.01, Scheduler(app))
            app.worker.drain()
            return act()

        faults = {"kill": die, "outage": fail, "lost response": lose_response}
        store.interrupt = faults.get(fault, let_another_work)
        store.interrupt_at = store.call_count + number
        try:
            first.tick()
        except Crash:
            first = Scheduler(app)
        was_interrupted = store.call_count >= store.interrupt_at
        store.interrupt_at = None
        app.worker.drain()
        tick_for(clock, 60, first)
        app.worker.drain()

        assert tasks.calls == [("echo",)], number
        if not was_interrupted:
            break
    assert number > 4


def test_bursts_at_the_entrys_interval_skip_no_run(make_app, clock):
    app = make_app(beat_schedule={"a": MINUTELY})

    for seconds in (60.9, 59.5, 59.8, 60, 0):  # cron's processes start a little late
        with beat.ticking(app):
            pass
        clock.advance(seconds)

    assert len(list(app.queue.list())) == 4


def test_burst_reports_when_the_next_entry_is_due(make_app, clock):
    app = make_app(beat_schedule={"a": {"task": "echo", "schedule": 3600}})
    declare_tasks(app)
    started_at = clock.now()

    report = app.worker.run(burst=True)

    assert (report.next_due_at - started_at).total_seconds() == pytest.approx(3600, abs=10)


def test_downtime_is_made_up_for_with_one_run(make_app, clock):
    app = make_app(beat_schedule={"a": MINUTELY, "b": {"task": "echo", "schedule": crontab()}})
    started_at = clock.now()
    Scheduler(app).tick()

    clock.advance(630)
    tick_for(clock, 40, Scheduler(app))

    assert run_times(app, started_at) == [630, 630, 660, 660]


def test_last_run_by_a_clock_that_was_far_ahead_is_ignored(make_app, clock):
    app = make_app(beat_schedule={"a": MINUTELY})
    clock.skew = timedelta(days=400)
    Scheduler(app).tick()
    clock.skew = timedelta(0)
    started_at = clock.now()

    tick_for(clock, 61, Scheduler(app))

    assert run_times(app, started_at) == [60]


def test_removed_entry_stops_immediately(make_app, clock):
    app = make_app(beat_schedule={"a": MINUTELY, "b": {"task": "add", "schedule": 3600}})
    started_at = clock.now()
    tick_for(clock, 61, Scheduler(app))

    del app.conf.beat_schedule["a"]
    tick_for(clock, 300, Scheduler(app))

    assert run_times(app, started_at) == [60]


def test_disabled_entry_stays_disabled_and_resumes_without_catching_up(make_app, clock):
    app = make_app(beat_schedule={"a": MINUTELY})
    started_at = clock.now()
    running = Scheduler(app)
    running.tick()

    app.queue.schedules.disable("a")
    app.worker.declare_schedules()
    tick_for(clock, 150, running, Scheduler(app))
    app.queue.schedules.enable("a")
    tick_for(clock, 40, running)

    assert run_times(app, started_at) == [180]


def test_schedule_shows_the_entrys_timing_and_last_run(app, clock):
    declare_tasks(app)
    when = crontab(minute=[30, 0], day_of_week="mon-sun")
    app.conf.beat_schedule = {"a": {"task": "echo", "schedule": when}}
    started_at = clock.now()

    [waiting] = app.worker.declare_schedules()
    tick_for(clock, 1801, Scheduler(app))
    run_all(app)

    [saved] = app.queue.schedules
    assert (waiting.next_run(started_at), why_no_next_run(waiting)) == (None, "awaiting beat")
    assert (saved.task_name, saved.rhythm) == ("echo", "0,30 * * * mon-sun UTC")
    assert abs(saved.next_run(clock.now()) - started_at - timedelta(hours=1)).total_seconds() < 1
    assert app.queue.inspector.last_run(saved, clock.now()).status == "completed"


def test_trigger_sends_the_entrys_call(app):
    tasks = declare_tasks(app)
    app.conf.beat_schedule = {"a": MINUTELY | {"args": [1], "options": {"queue": "slow"}}}
    app.worker.declare_schedules()

    app.queue.schedules.trigger("a")
    run_all(app)

    assert tasks.calls == [("echo", 1)]


def test_schedule_saved_by_hand_takes_the_entrys_place(make_app, clock):
    app = make_app(beat_schedule={"a": MINUTELY})
    app.queue.schedules.save("a", "other", every=3600)

    tick_for(clock, 200, Scheduler(app))

    assert list(app.queue.list()) == []


def declare_as_0_13(app, **timing):
    """Save the schedule that 0.13 has stored for an entry."""
    timing = timing or {"every": 60, "starts_at": EPOCH}
    app.queue.schedules.declare(Periodic("a", "echo", {"args": [], "kwargs": {}}, timing))


@pytest.mark.parametrize(("when", "timing"), [(60, {}), (crontab(), {"cron": "* * * * *"})])
def test_each_run_is_sent_once_after_a_takeover_from_0_13(make_app, clock, when, timing):
    app = make_app(beat_schedule={"a": {"task": "echo", "schedule": when}})
    started_at = clock.now()
    declare_as_0_13(app, **timing)
    clock.advance(70)

    tick_for(clock, 480, Scheduler(app))

    assert run_times(app, started_at) == list(range(60, 541, 60))


def test_planned_run_that_starts_during_the_takeover_is_not_repeated(make_app, clock, monkeypatch):
    app = make_app(beat_schedule={"a": MINUTELY})
    tasks = declare_tasks(app)
    declare_as_0_13(app)
    clock.advance(59)
    with monkeypatch.context() as patch:
        patch.setattr("buquet.client.schedules.planner.Planner.withdraw", lambda _, saved: saved)
        app.worker.declare_schedules()
    clock.advance(2)
    app.worker.drain()

    tick_for(clock, 60, Scheduler(app))
    run_all(app)

    assert len(tasks.calls) == 2


def test_run_that_0_13_has_missed_is_made_up_for_once(make_app, clock):
    app = make_app(beat_schedule={"a": {"task": "echo", "schedule": crontab(0, 3)}})
    started_at = clock.now()
    declare_as_0_13(app, cron="0 3 * * *")

    clock.advance(days=1)
    tick_for(clock, 60, Scheduler(app))

    assert run_times(app, started_at) == [86400]


def test_entry_that_0_13_has_disabled_stays_disabled(make_app, clock):
    app = make_app(beat_schedule={"a": MINUTELY})
    declare_as_0_13(app)
    app.queue.schedules.disable("a")

    tick_for(clock, 200, Scheduler(app))

    assert run_times(app, EPOCH) == []
    assert not app.queue.schedules.get("a").is_enabled


def test_sender_that_0_13_has_planned_needs_both_days_of_a_crontab(app, clock):
    days = []
    declare(app, "report")(lambda: days.append(clock.now()))
    first_monday = crontab(minute=0, hour=0, day_of_month="1-7", day_of_week="mon")
    app.conf.beat_schedule = {"a": {"task": "report", "schedule": first_monday}}
    app.queue.schedules.save("a", "celery.beat:celery", "a", cron="0 0 1-7 * *")

    for _ in range(8):
        clock.advance(days=1)
        Sweeper(app.queue).sweep_once()
        app.worker.drain()

    assert [(day.day, day.strftime("%a")) for day in days] == [(7, "Mon")]


def test_other_scheduler_gets_the_schedule(make_app, clock):
    app = make_app(beat_scheduler="django_celery_beat:Scheduler", beat_schedule={"a": MINUTELY})

    with beat.ticking(app):
        assert app.worker.declare_schedules() == []

    assert list(app.queue.schedules) == []
    assert beat.scheduler_class(app) == "django_celery_beat:Scheduler"
    assert beat.scheduler_class(app, celery.beat.PersistentScheduler) is Scheduler


@pytest.mark.parametrize("entries", [{}, {"a": MINUTELY}])
def test_kept_backend_is_cleaned_up_only_with_a_schedule_or_a_real_beat(
    app_with_each_backend, entries
):
    app = app_with_each_backend
    app.conf.beat_schedule = entries
    cleanup = {"celery.backend_cleanup"} if app.conf.result_backend else set()

    with beat.ticking(app):
        app.worker.declare_schedules()

    expected = cleanup | entries.keys() if entries else set()
    assert {saved.name for saved in app.queue.schedules} == expected
    assert Scheduler(app).schedule.keys() == cleanup | entries.keys()


def test_cleanup_that_0_13_has_scheduled_stops_if_the_app_has_no_schedule(
    make_app, clock, tmp_path
):
    app = make_app(result_backend=f"file://{tmp_path}")
    name = "celery.backend_cleanup"
    app.queue.schedules.declare(Periodic(name, name, {}, {"cron": "0 4 * * *"}))

    for _ in range(3):
        app.worker.run(burst=True)
        clock.advance(60)

    assert app.queue.schedules.get(name).is_removed
