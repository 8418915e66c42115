"""Groups on a remote store save round trips, without keeping tasks from other threads."""

import pytest

from buquet.ledger import group_reader
from tests.fleet.fleet import new_fleet

SHORT = 0.001


@pytest.fixture
def fleet():
    with new_fleet(profile="postgres-far") as fleet:
        yield fleet


def count_requests(fleet):
    return sum(fleet.calls[name] for name in ("get", "put", "list", "delete"))


@pytest.mark.parametrize("kind", ["plain", "unique", "mixed types"])
def test_short_tasks_share_their_requests(fleet, kind):
    for number in range(300):
        task_type = "other" if kind == "mixed types" and number % 2 else "work"
        fleet.submit(SHORT, task_type, unique=str(number) if kind == "unique" else None)

    fleet.start(types=("work", "other"))
    fleet.finish()

    assert count_requests(fleet) < 75


def test_large_batches_make_small_groups(fleet, monkeypatch):
    monkeypatch.setattr(group_reader, "MAX_BYTES_PER_READ", 1)
    for _ in range(50):
        fleet.submit(SHORT)

    fleet.start(threads=2)
    fleet.finish(within=3)

    assert fleet.calls["put"] > 50


def test_one_thread_keeps_the_order_after_an_unexpectedly_slow_task(fleet):
    task_ids = [fleet.submit(10 if number == 5 else SHORT) for number in range(40)]

    fleet.start(threads=1)
    fleet.finish()

    assert list(fleet.waits) == task_ids


def test_stuck_worker_soon_releases_its_group_to_a_peer(fleet):
    fleet.start(threads=1)
    fleet.start(threads=8, doorbell=False, poll_max=1)
    fleet.run(15)
    fleet.traffic(5, 4, takes=SHORT)
    fleet.finish()

    for number in range(40):
        fleet.submit(30 if number < 6 else SHORT)
    fleet.finish()

    tasks = list(fleet.queue.list())
    assert any(each.event == "released" for task in tasks for each in task.history)
    assert max(task.started_at - task.created_at for task in tasks).total_seconds() < 2


def test_result_of_a_long_task_does_not_wait_for_a_group(fleet):
    for seconds in (0.3, 0.4, 0.5, 0.6):
        fleet.submit(seconds, "other")
    for _ in range(300):
        fleet.submit(0.01)

    fleet.start(types=("work", "other"))
    fleet.finish()

    tasks = fleet.queue.list(task_type="other")
    delays = [(task.completed_at - task.started_at).total_seconds() - task.input for task in tasks]
    assert max(delays) < 0.04  # the claim's round trips


def test_last_tasks_of_a_flood_start_promptly(fleet):
    fleet.start()
    fleet.run(15)
    fleet.traffic(5, 10, takes=SHORT)  # from now on, the doorbell triggers no polls

    for count in range(100, 140, 7):
        last_id = [fleet.submit(SHORT) for _ in range(count)][-1]
        fleet.finish()

        assert fleet.waits[last_id] < 0.2


@pytest.mark.parametrize("urgency", [{"priority": 1}, {"ttl": 3}])
@pytest.mark.parametrize("threads", [2, 8])
def test_unexpectedly_slow_group_makes_way_for_an_urgent_task(fleet, urgency, threads):
    for number in range(250):
        fleet.submit(SHORT if number < 130 else 1)
    fleet.start(threads=threads, types=("work", "other"))
    while len(fleet.waits) <= 130:
        fleet.run(0.1)

    urgent_id = fleet.submit(SHORT, "other", **urgency)
    fleet.run(1.5)

    assert urgent_id in fleet.waits


def test_large_outputs_do_not_pile_up_in_a_group(fleet):
    unwritten_counts = []

    def export(seconds, context):
        fleet.handle(seconds, context)
        stored_count = len(fleet.bucket.list("payloads/"))
        unwritten_counts.append(fleet.ended - stored_count)
        return "x" * 100_000

    fleet.handler = export
    for _ in range(40):
        fleet.submit(SHORT)

    fleet.start(threads=2)
    fleet.finish()

    assert max(unwritten_counts) <= 2
