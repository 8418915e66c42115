"""A unique call without its function's code doesn't expire along with an older one."""

import pytest

from buquet import Registry, Worker


def start_worker(world):
    tasks = Registry()
    tasks.task("sync", ttl=60)(lambda user: user)
    return Worker(world.queue(), tasks, check=False)


@pytest.mark.parametrize("has_code", [False, True])
@pytest.mark.parametrize(("wait", "status"), [(59, "completed"), (61, "expired")])
def test_ttl_counts_from_the_latest_duplicate(world, queue, has_code, wait, status):
    worker = start_worker(world)
    old = queue.submit("sync", {"user": 7}, unique=True, priority=5)
    world.clock.advance(hours=1)

    fresh = (worker.queue if has_code else queue).submit("sync", {"user": 7}, unique=True)
    world.clock.advance(seconds=wait)
    worker.drain()

    assert (fresh.id, fresh.is_duplicate) == (old.id, True)
    assert (fresh.available_at, fresh.priority) == (old.available_at, 5)
    assert queue.get(old.id).status == status


@pytest.mark.parametrize(
    "options",
    [{"unique": True, "ttl": 7200}, {"unique": True, "delay": 7200}, {"idempotency_key": "a"}],
)
def test_a_duplicate_changes_no_task_that_it_cannot_miss(world, queue, options):
    old = queue.submit("sync", {"user": 7}, **options)
    world.clock.advance(hours=1)

    assert queue.submit("sync", {"user": 7}, **options).version == old.version
