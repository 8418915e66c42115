"""A batch whose id was chosen before a commit, and which both its producer and a relay store."""

from datetime import timedelta

import pytest

from buquet import Limit, TaskNotFound, Worker
from buquet.client.transactions.capture import capture
from buquet.outbox import rows


@pytest.mark.parametrize("with_code", ["producer", "relay"])
@pytest.mark.parametrize("options", [{"limit": Limit("api", concurrency=1)}, {"fair": "customer"}])
def test_a_cancelled_task_does_not_come_back_after_a_prune(world, with_code, options):
    producer, relay = world.queue(), world.queue()
    worker = Worker(producer if with_code == "producer" else relay)
    worker.task("remind", **options)(lambda customer: None)
    call = capture(producer, ("remind", {"customer": "a"}, {"delay": timedelta(days=30)}))
    now = world.clock.now()
    row = rows.Row(1, now, "default", **rows.encode(call, now), error="", retry_at=None)
    [task] = call.apply(producer)
    rows.decode(row, relay.intake).apply(relay)
    relay.cancel(task.id)
    world.clock.advance(days=2)

    assert relay.prune(older_than=timedelta(days=1)).tasks == 1

    with pytest.raises(TaskNotFound):
        world.queue().get(task.id)
