"""Steps for the tests of one order key's sequence."""

from datetime import timedelta


def append(queue, number, first=0):
    tasks = [("ok", each) for each in range(first, first + number)]
    return [task.id for task in queue.submit_many(tasks, order_key="key")]


def inputs_run(world):
    world.runs.clear()
    world.finish_all()
    return [world.queue().get(each).input for each in world.runs]


def unfinished(world):
    return sorted(task.input for batch in world.batches() for task in batch.unfinished)


def prune(world):
    world.clock.advance(days=2)
    assert world.queue().prune(older_than=timedelta(days=1)).tasks
