"""Any exception means the same in a child as in a thread."""

import logging

import pytest

from buquet import Queue, RetryPolicy, Worker
from tests.worker.isolation import errors


def work(worker: Worker, is_isolated: bool) -> None:
    errors.tasks.bind(worker.queue)
    if is_isolated:
        worker.run(burst=True)
    else:
        worker.drain()


@pytest.mark.long
@pytest.mark.parametrize("is_isolated", [False, True])
def test_unpicklable_exceptions_behave_the_same_in_child_and_thread(
    queue: Queue, is_isolated: bool
) -> None:
    worker, seen = Worker(queue, errors.tasks, threads=1), {}
    worker.task("late", isolate=True, give_up_on=errors.HOPELESS)(errors.throw)
    worker.on_error(lambda task, error: seen.update({task.id: error}))
    policy = RetryPolicy(initial_seconds=600)
    ids = {
        how: queue.submit("throw", {"how": how}, retry_policy=policy).id for how in errors.errors()
    }
    ids["declared late"] = queue.submit("late", "hopeless", retry_policy=policy).id
    work(worker, is_isolated)

    tasks = {how: queue.get(each) for how, each in ids.items()}
    assert {how: (each.status, each.reschedule_count) for how, each in tasks.items()} == {
        **dict.fromkeys(["retried", "derived", "picky"], ("pending", 0)),
        **dict.fromkeys(["hopeless", "unlisted", "both", "group", "declared late"], ("failed", 0)),
        **dict.fromkeys(["later", "slotted"], ("pending", 1)),
    }
    assert isinstance(seen[ids["unlisted"]], errors.UNLISTED)
    assert seen[ids["hopeless"]].response == {"Error": {"Code": "NoSuchKey"}}
    picky, inner = seen[ids["group"]].exceptions
    assert (type(picky), picky.errno, inner.message) == (errors.Picky, 5, "inner")
    assert isinstance(inner.exceptions[0], KeyError)


@pytest.mark.parametrize("is_isolated", [False, pytest.param(True, marks=pytest.mark.long)])
def test_huge_messages_are_shortened_for_any_formatter(
    queue: Queue, caplog: pytest.LogCaptureFixture, is_isolated: bool
) -> None:
    places = ["message", "member", "cause", "context", "note"]
    queue.submit_many([("shout", {"where": each}) for each in places])
    work(Worker(queue, errors.tasks, threads=1), is_isolated)

    logged = [logging.Formatter().format(each) for each in caplog.records if each.exc_info]
    assert [len(each) < 25_000 for each in logged] == [True] * len(places)
    assert all(part in each for each in logged for part in ("in shout\n", "startx", "xend"))
