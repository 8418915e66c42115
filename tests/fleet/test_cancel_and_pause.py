"""How soon a cancel, a pause and a resume take effect, and what that costs."""

import logging
from functools import partial

import pytest

from buquet import StoreAccessDenied
from buquet.core.keys import CONTROL
from tests.fleet.fleet import MONTH, PRICES, Remote


@pytest.fixture(params=[("s3", 3), ("sqlite", 0.5)], ids=lambda each: each[0])
def within(request, fleet, monkeypatch):
    """The seconds in which a change must take effect on the fleet's store."""
    store, seconds = request.param
    if store == "sqlite":
        monkeypatch.setattr(Remote, "shares_commits", True)
        fleet.latency = 0
    return seconds


def until_cancelled(fleet, _input, context):
    while not context.is_cancellation_requested():
        fleet.bucket.clock.sleep(0.05)
    fleet.ended += 1


def count_requests(fleet, key):
    """Return a list that gets the operation of each request for keys that start with `key`."""
    found = []
    fleet.on_request = lambda _store, operation, *given, **_: found.extend(
        [operation] * str(given[0]).startswith(key)
    )
    return found


def read_pauses_beside_the_worker(fleet):
    fleet.engine.start(fleet.processes[0], "view", fleet.workers[0].queue.paused)


@pytest.mark.parametrize("after", [1.0, 2.3, 3.6, 4.9])
def test_a_handler_soon_sees_a_cancel_and_no_other_batch_is_read(fleet, within, after):
    fleet.handler = partial(until_cancelled, fleet)
    ids = [fleet.submit(0) for _ in range(3)]
    fleet.start()
    fleet.run(after)
    fleet.queue.cancel(ids[0])
    other = count_requests(fleet, f"tasks/{fleet.queue.get(ids[1]).batch_id}")

    fleet.run(within)

    assert (fleet.ended, other) == (1, [])


def test_cancellations_beyond_control_record_capacity_arrive_promptly(fleet, within):
    fleet.handler = partial(until_cancelled, fleet)
    ids = [fleet.submit(0) for _ in range(24)]
    fleet.start(3)
    fleet.run(8)
    assert len(list(fleet.queue.list("running"))) == 24
    writes = count_requests(fleet, CONTROL)

    for each in ids:
        fleet.queue.cancel(each)
    fleet.run(within)

    assert (fleet.ended, writes.count("put")) == (24, 24)


@pytest.mark.parametrize("backlog", [0, 2000], ids=["idle", "busy"])
def test_no_task_starts_soon_after_a_pause_and_all_do_after_a_resume(fleet, within, backlog):
    fleet.start()
    for _ in range(backlog // 100):
        fleet.submit_batch([0.1] * 100)
    fleet.run(3.1)

    fleet.queue.pause("work")
    fleet.run(within)
    started = len(fleet.waits)
    fleet.submit(0)
    fleet.run(6)
    assert len(fleet.waits) == started

    fleet.queue.resume()
    fleet.run(within)
    assert len(fleet.waits) > started


@pytest.mark.each_value_once
@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("beside", ["nothing", "other tasks"])
def test_a_pause_ends_as_promptly_as_by_a_resume(fleet, within, workers, beside):
    fleet.start(workers, types=("work", "other"))
    fleet.run(3.1)
    fleet.queue.pause("work", duration=47)
    task_id = fleet.submit(0, delay=5)

    fleet.traffic(5 if beside == "other tasks" else 0, 46.9, task_type="other")
    assert task_id not in fleet.waits

    fleet.run(within)
    assert task_id in fleet.waits


@pytest.mark.parametrize("batch_size", [1, 100])
def test_a_worker_starts_no_prefetched_task_after_its_own_pause(fleet, within, batch_size):
    def handle(seconds, context):
        fleet.handle(seconds, context)
        if fleet.ended == 50:
            context.queue.pause("work", duration=60)

    fleet.handler = handle
    fleet.queue.submit_many([("work", 0.001)] * 100, batch_size=batch_size)
    fleet.start(threads=1)

    fleet.run(59)
    assert fleet.ended == 50
    assert {task.attempt for task in fleet.queue.list("pending")} == {0}

    fleet.run(20)
    assert fleet.ended == 100


def test_a_pause_ends_on_time_although_its_author_has_died(fleet, within):
    def pause_and_die(_input, context):
        context.queue.pause("work", duration=30)
        fleet.processes[0].die()
        fleet.bucket.clock.sleep(1)

    fleet.handler = pause_and_die
    fleet.submit(0, "other")
    fleet.start(types=("other",))
    fleet.run(1)
    fleet.handler = fleet.handle
    fleet.submit(0)
    fleet.start()

    fleet.run(28)
    assert not fleet.ended

    fleet.run(2 + within)
    assert fleet.ended == 1


def test_a_resume_is_as_prompt_if_the_process_of_the_worker_reads_it_first(fleet, within):
    fleet.queue.pause("work")
    fleet.submit(0)
    fleet.start()
    fleet.run(2.6)

    fleet.queue.resume()
    read_pauses_beside_the_worker(fleet)
    fleet.run(within)

    assert fleet.ended == 1


def test_a_cancel_is_as_prompt_if_the_process_of_the_worker_reads_its_note_first(fleet, within):
    fleet.handler = partial(until_cancelled, fleet)
    task_id = fleet.submit(0)
    fleet.start()
    fleet.run(2.6)

    fleet.queue.cancel(task_id)
    read_pauses_beside_the_worker(fleet)
    fleet.run(within)

    assert fleet.ended == 1


def test_a_slow_read_from_before_a_pause_lets_no_prefetched_task_start(fleet, monkeypatch):
    monkeypatch.setattr(Remote, "shares_commits", True)
    fleet.latency = 0
    prefetched = set()

    def get_slowly(key, **options):
        del queue.store.get  # the worker's own reads stay quick
        before_the_pause = queue.store.get(key, **options)
        fleet.queue.pause("work")
        fleet.bucket.clock.sleep(0.3)
        return before_the_pause

    def handle(seconds, context):
        fleet.handle(seconds, context)
        if fleet.ended == 10:
            queue.store.get = get_slowly
            queue.paused()
            claimed = {task.id for task in fleet.queue.list("running")}
            prefetched.update(claimed - fleet.waits.keys())

    fleet.handler = handle
    fleet.submit_batch([0.001] * 100)
    fleet.start(threads=1)
    queue = fleet.workers[0].queue

    fleet.run(5)

    assert prefetched
    assert fleet.ended == 10


@pytest.mark.parametrize(
    ("state", "dollars"), [("idle", 0), ("others are paused", 0), ("busy", 0.6), ("paused", 0.6)]
)
def test_control_record_reads_stay_within_monthly_cost(fleet, state, dollars):
    if state == "busy":
        fleet.submit(1000)
    if state.endswith("paused"):
        fleet.queue.pause("work" if state == "paused" else "other")
    fleet.start(sweep_interval=None)
    fleet.run(10)
    reads = count_requests(fleet, CONTROL)

    fleet.run(200)

    assert (len(reads) - 200 / 20) * PRICES["get"] * MONTH / 200 <= dollars


@pytest.mark.parametrize("trouble", ["damaged", "denied"])
def test_a_record_that_cannot_be_read_does_not_flood_the_log(fleet, caplog, trouble):
    def deny(_store, _operation, key, *_, **__):
        if key == CONTROL:
            raise StoreAccessDenied("The store denies it.")

    logging.disable(logging.NOTSET)
    fleet.submit(1000)
    fleet.start(sweep_interval=None)
    fleet.run(1)
    if trouble == "damaged":
        fleet.bucket.put(CONTROL, b"{")
    else:
        fleet.on_request = deny

    fleet.run(30)

    assert len([each for each in caplog.records if each.levelno >= logging.WARNING]) == 1


def leave_change_note(fleet, task_id):
    """Write a note for a task's batch, as an operator does who is then killed."""
    fleet.queue.ledger.control.note_change(fleet.queue.get(task_id).batch_id, try_seconds=0)


@pytest.mark.parametrize("burst", [False, True], ids=["worker", "burst"])
def test_a_dead_operators_note_delays_only_its_batch_and_only_for_seconds(fleet, within, burst):
    noted = fleet.submit_batch([0.1] * 3)
    other = fleet.submit(0.1)
    leave_change_note(fleet, noted[0])
    reads = count_requests(fleet, f"tasks/{noted[0]}")
    fleet.start(burst=burst)

    fleet.run(5.5)
    assert (list(fleet.waits), reads) == ([other], [])

    fleet.run(2)
    assert fleet.ended == 4


def test_a_change_note_makes_no_task_miss_its_deadline(fleet, within):
    leave_change_note(fleet, fleet.submit_batch([0.1] * 3, ttl_seconds=5)[0])
    fleet.start()

    fleet.run(2)

    assert fleet.ended == 3
