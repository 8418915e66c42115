"""Schedules across restarts, with slow sweepers, in large numbers, and as people write them."""

import threading
from datetime import UTC, timedelta
from zoneinfo import ZoneInfo

import pytest

from buquet import InvalidOptions, Queue, Registry, Sweeper, Worker
from buquet.cli.commands.doctor import examine_queue
from buquet.client.schedule_sync import _record_owners
from buquet.core import keys
from buquet.core.owners import Owner, fingerprint
from buquet.testing import FaultyStore
from buquet.testing.clock import START
from tests.support.helpers import World

MINUTE = timedelta(minutes=1)
THREE = START + timedelta(hours=15)


def missed_by_a_minute():
    world = World()
    world.queue().schedules.save("s", "ok", cron="0 3 * * *")
    world.clock.advance(hours=15, minutes=1)
    return world


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, [(THREE, 9)]),
        ({"cron": "0 1,3,15 * * *"}, [(THREE, 9)]),
        ({"cron": "0 4 * * *"}, []),
        ({"catch_up": "none"}, []),
    ],
)
def test_a_change_keeps_a_missed_run_that_both_versions_have(change, expected):
    queue = missed_by_a_minute().queue()

    queue.schedules.save("s", "ok", **{"cron": "0 3 * * *", "max_retries": 9} | change)
    queue.schedules.plan()

    assert [(task.available_at, task.max_retries) for task in queue.list("pending")] == expected


def test_a_planner_that_is_overtaken_by_a_change_leaves_the_missed_run():
    world = missed_by_a_minute()

    class Overtaken(FaultyStore):
        def commit(self, change):
            world.queue(seed=6).schedules.save("s", "ok", cron="0 3 * * *", max_retries=9)
            return super().commit(change)

    world.queue(Overtaken(world.store), seed=7).schedules.plan()

    assert [task.available_at for task in world.queue().list("pending")] == [THREE]


@pytest.mark.parametrize("is_saved_first", [True, False])
def test_a_slow_sweeper_misses_no_run(is_saved_first):
    world = World()
    queue = world.queue()

    def save():
        world.queue(seed=5).schedules.save("s", "ok", cron="* * * * *")

    class Stop:
        def wait(self, seconds):
            save()
            world.clock.advance(seconds=seconds)
            return self.is_set()

        def is_set(self):
            return world.clock.now() > START + 20 * MINUTE

    if is_saved_first:
        save()
    Sweeper(queue).run(Stop(), interval=10 * MINUTE)

    on_time = sorted(
        task.available_at for task in queue.list() if task.created_at < task.available_at
    )
    assert on_time[:30] == [START + n * MINUTE for n in range(1, 31)]


def test_a_worker_that_never_sweeps_warns_of_schedules(caplog):
    queue = World().queue()
    queue.schedules.save("s", "ok", cron="@daily")
    queue.submit("stop")
    worker = Worker(queue, check=False, sweep_interval=None)
    worker.task("stop")(lambda _: worker.stop())

    worker.run()

    assert "buquet sweeper" in caplog.text


@pytest.mark.parametrize("step", ["declare", "plan"])
def test_schedules_do_not_wait_for_each_others_requests(step):
    world, tasks, together = World(), Registry(), threading.Barrier(8)
    task = tasks.task("ok")(lambda: None)
    for number in range(8):
        tasks.periodic("* * * * *", name=f"s{number}")(task)

    class Gated(FaultyStore):
        def get(self, key):
            if key.startswith(keys.SCHEDULES):
                together.wait(30)
            return super().get(key)

    queue = Queue(Gated(world.store))
    Worker(queue if step == "declare" else world.queue(), tasks).declare_schedules()
    world.clock.advance(minutes=1)

    assert (queue if step == "plan" else world.queue()).schedules.plan() == 8


@pytest.mark.parametrize(
    ("cron", "zone", "stored"),
    [
        ("0 9 * * SAT-SUN", "utc", "0 9 * * 6,0"),
        ("0 22-3/2 * nov-jan *", UTC, "0 22,0,2 * 11,12,1 *"),
        ("0 23-1,12 ? * Monday-Friday", "UTC", "0 23,0,1,12 * * Mon-Fri"),
        ("CRON_TZ=Europe/Berlin 0 3 * * *", "UTC", "0 3 * * * Europe/Berlin"),
        ("@daily", ZoneInfo("Asia/Tokyo"), "@daily Asia/Tokyo"),
    ],
)
def test_other_dialects_are_stored_as_plain_cron(cron, zone, stored):
    schedules = World().queue().schedules

    schedules.save("s", "ok", cron=cron, timezone=zone)

    assert schedules.get("s").rhythm == stored


@pytest.mark.parametrize(
    ("cron", "zone", "advice"),
    [
        ("0 24 * * *", "UTC", "0 to 23"),
        ("0 0 3 * * ?", "UTC", "seconds"),
        ("@every 5m", "UTC", "use every"),
        ("03:30", "UTC", "'30 3 "),
        ("TZ=Asia/Tokyo @daily", "Europe/Berlin", "two time zones"),
        ("@daily", "new york", "America/New_York"),
        ("@daily", "UTC+2", "Etc/GMT-2"),
    ],
)
def test_invalid_schedule_error_suggests_a_fix(cron, zone, advice):
    with pytest.raises(InvalidOptions, match=advice):
        World().queue().schedules.save("s", "ok", cron=cron, timezone=zone)


@pytest.mark.parametrize("cron", ["*/120 * * * *", "*/45 * * * *", "0 */36 * * *", "0 0 */45 * *"])
def test_uneven_cron_step_gets_a_warning(cron, caplog):
    schedules = World().queue().schedules
    schedules.save("even", "ok", cron="*/15 */6 * */3 *")
    assert not caplog.text

    schedules.save("s", "ok", cron=cron)

    assert "use every" in caplog.text


def test_doctor_names_a_schedule_that_nobody_plans():
    found = examine_queue(missed_by_a_minute().queue())

    assert any("Runs of s are overdue" in finding.text for finding in found)


@pytest.mark.parametrize(("is_worker_live", "dropped"), [(True, []), (False, ["nightly"])])
def test_sync_keeps_schedules_of_an_app_in_the_same_folder_while_its_worker_lives(
    is_worker_live, dropped
):
    world = World()
    queue = world.queue()
    schedule = queue.schedules.save("nightly", "ok", cron="@daily")
    declared = {"nightly": fingerprint(schedule)}
    first_app = Owner(name="tasks", folder="/app", task_types=("ok",), declared=declared)
    second_app = Owner(name="tasks", folder="/app", task_types=("other",))
    _record_owners(queue, [first_app], [schedule])
    world.worker()._new_run().heartbeat.beat()
    world.clock.advance(minutes=0 if is_worker_live else 10)

    assert [each.name for _, each in _record_owners(queue, [second_app], [])] == dropped


def test_sync_reads_no_workers_if_every_stored_schedule_is_declared():
    world = World()
    store = FaultyStore(world.store)
    schedule = world.queue().schedules.save("nightly", "ok", cron="@daily")
    app = Owner(name="tasks", declared={"nightly": fingerprint(schedule)})

    _record_owners(world.queue(store), [app], [schedule])

    assert not [call for call in store.calls if call.key.startswith(keys.WORKERS)]


def test_restart_of_unchanged_app_does_not_rewrite_schedule_owners(world, queue):
    deploys = []
    for name in ("billing", "shop"):
        schedule = queue.schedules.save(name, name, cron="@daily")
        app = Owner(name=name, task_types=(name,), declared={name: fingerprint(schedule)})
        _record_owners(queue, [app], [schedule])
        deploys.append((app, schedule))
    store = FaultyStore(world.store)

    for app, schedule in deploys:
        _record_owners(world.queue(store), [app], [schedule])

    assert not [call for call in store.calls if call.op == "put"]


@pytest.mark.parametrize("zone", ["Asia/Tokyo", "America/New_York", "Africa/Accra"])
@pytest.mark.parametrize("hours_until_move", [3, 7, 14, 15, 17, 21])
def test_a_daily_schedule_runs_once_a_day_while_it_moves_to_another_zone(zone, hours_until_move):
    world = World()
    queue = world.queue()
    queue.schedules.save("s", "ok", cron="0 3 * * *")
    for hour in range(49):
        if hour >= hours_until_move:  # as each starting worker does
            queue.schedules.save("s", "ok", cron="0 3 * * *", timezone=zone)
        queue.schedules.plan()
        world.clock.advance(hours=1)

    runs = sorted(task.scheduled_for for task in queue.list("pending"))
    local = [due if due == THREE else due.astimezone(ZoneInfo(zone)) for due in runs]
    assert [(due.day - THREE.day, due.hour) for due in local] == [(0, 3), (1, 3)]


def test_a_frequent_schedule_keeps_its_pace_in_another_zone():
    world = World()
    queue = world.queue()
    queue.schedules.save("s", "ok", cron="0 * * * *")
    for hour in range(12):
        zone = "UTC" if hour < 8 else "America/New_York"
        queue.schedules.save("s", "ok", cron="0 * * * *", timezone=zone)
        world.clock.advance(hours=1)
        queue.schedules.plan()
        world.worker().drain()

    assert len(world.runs) == 12
