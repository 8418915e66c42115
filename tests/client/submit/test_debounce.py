"""With `on_conflict="debounce"`, the last input runs, and never beside an earlier one."""

from datetime import timedelta

import pytest

from buquet import InvalidOptions, UniqueConflict


def save(queue, text, **options):
    return queue.submit("save", text, **{"unique": "page", "on_conflict": "debounce"} | options)


def saving(world, during_first):
    """Submit "a", and act while it runs. Return the worker, and the inputs that it has run."""
    worker, runs = world.worker(), []

    @worker.task("save")
    def handler(input):
        runs.append(input)
        if len(runs) == 1:
            during_first(worker)

    save(worker.queue, "replaced")
    save(worker.queue, "a")
    worker.drain(raise_errors=True, retries=True)
    return worker, runs


@pytest.mark.parametrize("inputs", [["a"], ["b", "c", "d" * 70_000]], ids=["same", "other"])
def test_one_follow_up_waits_behind_a_running_task(world, inputs):
    seen = []

    def meanwhile(worker):
        ids = {save(world.queue(), each).id for each in inputs}
        worker.drain()
        seen.extend(worker.queue.get(each).status for each in ids)

    _, runs = saving(world, meanwhile)

    assert seen == ["pending"]
    assert runs == ["a", inputs[-1]]


def test_a_retry_comes_before_the_follow_up(world):
    def meanwhile(worker):
        save(worker.queue, "b")
        raise OSError

    assert saving(world, meanwhile)[1] == ["a", "a", "b"]


def test_a_follow_up_keeps_its_delay(world):
    worker, runs = saving(world, lambda worker: save(worker.queue, "b", delay=timedelta(hours=1)))
    assert runs == ["a"]

    world.clock.advance(hours=1)
    worker.drain()

    assert runs == ["a", "b"]


def test_cancelled_follow_ups_do_not_displace_the_running_task(world):
    def meanwhile(worker):
        for _ in range(12):
            worker.queue.cancel(save(worker.queue, "b").id)

    worker, _ = saving(world, meanwhile)

    assert [task.input for task in worker.queue.list("completed")] == ["a"]


def test_replace_says_why_it_cannot_replace(world):
    errors = []

    def meanwhile(worker):
        with pytest.raises(UniqueConflict) as raised:
            save(worker.queue, "b", on_conflict="replace")
        errors.append(str(raised.value))

    saving(world, meanwhile)

    assert "is running" in errors[0]
    assert "'debounce'" in errors[0]
    assert "'replace'" not in errors[0]


def test_a_key_that_stays_reserved_cannot_be_debounced(world):
    with pytest.raises(InvalidOptions, match="stays reserved"):
        save(world.queue(), "a", unique_for=timedelta(hours=1))
