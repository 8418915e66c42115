"""A slow or unclear write at the worst moment. Requests set off each step, whenever they come."""

import pytest

from buquet import StoreUnavailable
from buquet.worker.claim import read
from buquet.worker.run.stopping import FINAL_WRITES_SECONDS, Stopper
from tests.simulation.faults.planting import skip, with_altered
from tests.support.planted_faults import caught


def test_a_result_that_the_heartbeat_writes_during_a_stop_gets_its_hook(fleet):
    clock = fleet.bucket.clock
    may_end = clock.event()
    succeeded = []

    def slow_down(store, operation, key, *_, **__):
        if not str(key).startswith("tasks/"):
            return
        if operation == "get":  # the heartbeat has the batch now, so the result is left to it
            may_end.set()
            store.clock.sleep(1)
        elif operation == "put":
            worker.stop()
            store.clock.sleep(FINAL_WRITES_SECONDS + 2)

    def handle(_input):
        fleet.on_request = slow_down
        may_end.wait(3600)

    fleet.handler = handle
    task_id = fleet.submit(0)
    fleet.start(sweep_interval=None)
    [worker] = fleet.workers
    worker.on_success(lambda task: succeeded.append(task.id))

    fleet.run(60)

    assert succeeded == [task_id]


def test_a_task_expires_whose_claim_stays_unclear_until_its_deadline(fleet):
    expired = []

    def lose_the_answer(_store, operation, key, *arguments, **options):
        if operation == "put" and key.startswith("tasks/"):
            fleet.bucket.put(key, *arguments, **options)
            fleet.on_request = fail_until_the_deadline
            raise StoreUnavailable("The answer is lost.")

    def fail_until_the_deadline(store, _operation, key, *_, **__):
        if str(key).startswith("tasks/") and store.now() < task.expires_at:
            raise StoreUnavailable("The store is down.")

    task = fleet.queue.submit("work", 0, ttl_seconds=10)
    fleet.on_request = lose_the_answer
    fleet.start()
    fleet.workers[0].on_expired(lambda late: expired.append(late.id))

    fleet.run(60)

    events = [revision.event for revision in fleet.queue.get(task.id).history]
    assert "claimed" in events
    assert expired == [task.id]


PLANTED_FAULTS = [
    caught(
        "the heartbeat's last result gets no hook",
        Stopper._finish_late_hooks,
        skip,
        test_a_result_that_the_heartbeat_writes_during_a_stop_gets_its_hook,
    ),
    caught(
        "an unknown claim is left to the expiry thread",
        read._leaves_expiry,
        with_altered("batches.failed_writes", ()),
        test_a_task_expires_whose_claim_stays_unclear_until_its_deadline,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault):
    fault.assert_fails_its_test(request)
