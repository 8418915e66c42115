"""The log lines for changes to tasks."""

from datetime import timedelta

from tests.support.workers import claim_task


def test_a_dead_workers_task_that_is_replaced_is_logged_without_its_new_attempt(
    world, queue, caplog
):
    task = queue.submit("ok", 1, unique="key")
    claim_task(queue, task.id, lease=timedelta(seconds=10))
    world.clock.advance(60)

    queue.submit("ok", 2, unique="key", on_conflict="replace")

    [line] = [each for each in caplog.messages if "interrupted" in each]
    assert line.endswith("was interrupted, and then replaced.")
