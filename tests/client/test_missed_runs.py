"""`catch_up` also governs the runs that were stored before downtime."""

from datetime import timedelta

import pytest

from buquet.core import keys
from buquet.events.hooks import HookCallers
from buquet.testing import Crash, FaultyStore
from buquet.testing.clock import START


def save(queue, **options):
    queue.schedules.save("s", "ok", **{"every": 10} | options)


def due_seconds(queue):
    due = [task.available_at for task in queue.list("pending") if task.available_at <= queue.now()]
    return sorted((each - START).total_seconds() for each in due)


@pytest.mark.parametrize(
    ("catch_up", "expected"), [("latest", [600]), ("none", []), ("all", list(range(10, 601, 10)))]
)
@pytest.mark.parametrize("is_changed", [False, True], ids=["restart", "deploy"])
def test_catch_up_applies_to_runs_stored_before_downtime(
    world, queue, catch_up, expected, is_changed
):
    save(queue, catch_up=catch_up)
    world.clock.advance(seconds=605)

    if is_changed:
        save(queue, catch_up=catch_up, max_retries=9)
    queue.schedules.plan()

    assert due_seconds(queue) == expected


def test_runs_that_waited_in_a_busy_queue_before_downtime_are_kept(world, queue):
    save(queue)
    for _ in range(5):
        world.clock.advance(minutes=1)
        queue.schedules.plan()
    world.clock.advance(minutes=10)

    queue.schedules.plan()

    assert due_seconds(queue) == [*range(10, 301, 10), 900]


def sweep_for(minutes, world, *runs):
    for _ in range(minutes):
        world.clock.advance(minutes=1)
        for run in runs:
            run.heartbeat.beat()
        world.queue().schedules.plan()


def live_worker(world):
    run = world.worker()._new_run(burst=False)
    run._stop_sweeps.set()  # or a late heartbeat would plan in another thread
    run.heartbeat.beat()
    run._queue.hooks.workers["started"] = HookCallers(lambda: None)
    run._try_to_plan()
    return run


@pytest.mark.parametrize(
    ("catch_up", "expected"), [("latest", [600]), ("none", []), ("all", list(range(90, 601, 30)))]
)
@pytest.mark.parametrize("is_changed", [False, True], ids=["restart", "deploy"])
def test_catch_up_applies_although_sweeps_went_on_without_a_worker(
    world, queue, catch_up, expected, is_changed
):
    save(queue, every=30, catch_up=catch_up)
    sweep_for(10, world)

    if is_changed:
        save(queue, every=30, catch_up=catch_up, max_retries=9)
    live_worker(world)

    assert due_seconds(queue) == [30, 60, *expected]  # the first sweep has noticed the downtime


@pytest.mark.parametrize("case", ["busy", "bursts", "paused", "single"])
def test_late_runs_are_kept_unless_they_piled_up_for_lack_of_a_worker(world, queue, case):
    every = 400 if case == "single" else 30
    save(queue, every=every, catch_up="none")
    if case == "paused":
        queue.pause("ok")
    for _ in range(6):
        run = live_worker(world) if case in ("busy", "bursts") else None
        if case == "bursts":
            queue.ledger.workers.forget(run._settings.id)
        sweep_for(2, world, *[run] * (case == "busy"))

    live_worker(world)

    assert due_seconds(queue) == list(range(every, 721, every))


@pytest.mark.parametrize("pause", [{}, {"task_type": "ok"}, {"queue_name": "default"}], ids=str)
def test_paused_runs_are_kept(world, queue, pause):
    save(queue)
    queue.pause(**pause)
    world.clock.advance(minutes=10)

    queue.schedules.plan()

    assert due_seconds(queue) == [*range(10, 181, 10), 600]


@pytest.mark.parametrize(("minutes", "count"), [(9, 9), (13, 11), (30, 1)])
def test_a_long_plan_survives_a_late_planner_but_not_downtime(world, queue, minutes, count):
    save(queue, every=60)
    queue.schedules.plan(timedelta(minutes=10))
    world.clock.advance(minutes=minutes)

    queue.schedules.plan()

    assert len(due_seconds(queue)) == count


def test_a_burst_starts_only_the_latest_missed_run(world, queue):
    save(queue, every=60)
    world.clock.advance(minutes=10, seconds=30)

    world.worker().run(burst=True)

    assert [queue.get(each).scheduled_for for each in world.runs] == [START + timedelta(minutes=10)]


def test_missed_runs_with_a_deadline_still_expire(world, queue):
    save(queue, every=60, ttl="next")
    world.clock.advance(minutes=10)

    world.sweeper().sweep_once()

    assert (len(list(queue.list("expired"))), list(queue.list("cancelled"))) == (3, [])


def test_a_missed_run_that_was_pruned_is_passed_over(world, queue):
    save(queue, every=60)
    first = min(queue.list(), key=lambda task: task.available_at)
    world.store.delete([each.key for each in world.store.list("") if first.batch_id in each.key])
    world.clock.advance(minutes=10)

    queue.schedules.plan()

    assert due_seconds(queue) == [600]


def test_next_planner_skips_the_runs_that_a_killed_planner_has_left(world, queue):
    save(queue, every=60)
    world.clock.advance(minutes=10)

    class Dying(FaultyStore):
        def commit(self, change):
            raise Crash

    with pytest.raises(Crash):
        world.queue(Dying(world.store), seed=2).schedules.plan()
    queue.schedules.plan()

    assert due_seconds(queue) == [600]


def test_skipped_runs_are_read_only_once(world, queue):
    save(queue, every=None, cron="2 * * * *", catch_up="none")
    world.clock.advance(minutes=70)
    queue.schedules.plan()
    store = FaultyStore(world.store)

    world.queue(store).schedules.plan()

    assert not [call for call in store.calls if call.key.startswith(keys.BATCHES)]


def test_runs_that_a_killed_planner_stored_but_did_not_record_are_skipped_too(world, queue):
    save(queue, every=60)
    world.clock.advance(minutes=2)

    class Dying(FaultyStore):
        def put(self, key, *rest, **conditions):
            if key.startswith(keys.SCHEDULES):
                raise Crash
            return super().put(key, *rest, **conditions)

    with pytest.raises(Crash):
        world.queue(Dying(world.store), seed=2).schedules.plan()
    world.clock.advance(minutes=8)
    queue.schedules.plan()

    assert due_seconds(queue) == [60, 120, 600]
