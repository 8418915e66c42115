"""No task waits for the deletion of old entries."""

import pytest

from buquet import TaskStatus
from buquet.core import keys
from tests.fleet.fleet import measure, new_fleet
from tests.simulation.engine import current


@pytest.fixture
def fleet():
    with new_fleet(profile="aws") as fleet:
        fleet.start()
        fleet.run(5)
        yield fleet


def stall_a_delete(fleet):
    """Let the next delete hang. The returned list gets its request."""
    stalled = []

    def fault(request):
        if request.operation != "delete" or stalled:
            return None
        stalled.append(request)
        return "hangs"

    fleet.cloud.fault = fault
    return stalled


@pytest.mark.parametrize(("rate", "takes"), [(5, 0.25), (0.25, 20)])
def test_entries_are_deleted_only_by_dedicated_threads(fleet, rate, takes):
    threads = set()

    def note(request):
        if request.operation == "delete":
            threads.add(current().name.partition("/")[2])

    fleet.cloud.fault = note
    fleet.traffic(rate, 30 / rate, takes)

    assert threads == {"buquet-delete"}


def test_a_stalled_delete_delays_no_start(fleet):
    fleet.traffic(8, 3)
    stalled = stall_a_delete(fleet)

    ids = fleet.traffic(8, 13)
    fleet.finish()

    assert [request.method for request in stalled] == ["delete_objects"]  # has the long timeout
    assert max(fleet.waits[each] for each in ids) < 1


def test_stalled_deletes_delay_no_expiry(fleet):
    fleet.cloud.fault = lambda request: "hangs" if request.operation == "delete" else None
    ids = [fleet.submit(0, "unserved", ttl=seconds) for seconds in (2, 5)]

    fleet.run(7)

    assert [fleet.queue.get(each).status for each in ids] == [TaskStatus.EXPIRED] * 2


def test_a_stop_waits_for_a_stalled_delete(fleet):
    [process] = fleet.processes
    [main, *_] = fleet.engine.fibers_of(process)
    stalled = stall_a_delete(fleet)
    fleet.traffic(8, 3)
    fleet.finish()
    assert stalled

    fleet.engine.start(process, "stop", fleet.workers[0].stop)
    while not main.is_over:
        fleet.run(0.01)

    assert not fleet.engine.fibers_of(process)
    assert [each.key for each in fleet.bucket.list(keys.READY)] == [keys.DOORBELL]


def test_half_of_the_tasks_start_within_a_second_on_a_far_bucket():
    assert measure(1, rate=5, producers=1, profile="far")["p50"] <= 1
