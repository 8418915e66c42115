"""After a cancel, a unique submit does not depend on whether the old handler has stopped yet."""

import pytest

from buquet import UniqueConflict
from tests.support.helpers import World


def cancel_and_submit(*, has_stopped, first, second):
    """Cancel a running task and submit again. Return that submit's answer, and all the runs."""
    worker, runs, answers = World().worker(), [], []
    queue = worker.queue

    def submit():
        try:
            answers.append(queue.submit(**{"task_type": "query", "input": 1} | second).is_duplicate)
        except UniqueConflict:
            answers.append("conflict")

    def handler(input, context):
        runs.append(("start", context.task.task_type, input))
        if len(runs) == 1:
            queue.cancel(context.task.id)
            if not has_stopped:
                submit()
                worker.drain()
        runs.append("end")
        context.raise_if_cancelled()

    worker.task("query")(handler)
    worker.task("export")(handler)
    old = queue.submit("query", 1, **first)
    worker.drain(raise_errors=True)
    if has_stopped:
        submit()
        worker.drain(raise_errors=True)
    assert queue.get(old.id).status == "cancelled"
    return answers[0], runs


KEY = {"unique": "key", "idempotency_scope": "site"}
FIRST_RUN = [("start", "query", 1), "end"]


@pytest.mark.parametrize("has_stopped", [False, True])
@pytest.mark.parametrize(
    "second",
    [{}, {"input": 2}, {"on_conflict": "return"}, {"priority": 5}],
    ids=str,
)
def test_a_new_task_starts_when_the_cancelled_one_has_ended(has_stopped, second):
    found = cancel_and_submit(has_stopped=has_stopped, first=KEY, second=KEY | second)

    second_run = [("start", "query", second.get("input", 1)), "end"]
    assert found == (False, FIRST_RUN + second_run)


@pytest.mark.parametrize("has_stopped", [False, True])
@pytest.mark.parametrize(
    ("first", "second", "answer"),
    [
        ({"idempotency_key": "k"}, {"idempotency_key": "k"}, True),
        ({"idempotency_key": "k"}, {"idempotency_key": "k", "input": 2}, "conflict"),
        (KEY | {"unique_for": 60}, KEY, True),
        (KEY, KEY | {"unique_for": 60}, True),
    ],
)
def test_key_stays_reserved_after_cancellation(has_stopped, first, second, answer):
    found = cancel_and_submit(has_stopped=has_stopped, first=first, second=second)

    assert found == (answer, FIRST_RUN)


def test_another_type_is_refused_until_the_handler_has_stopped():
    found = cancel_and_submit(has_stopped=False, first=KEY, second=KEY | {"task_type": "export"})

    assert found == ("conflict", FIRST_RUN)


def test_a_task_that_expires_behind_the_cancelled_one_says_so():
    world = World()
    worker, ids = world.worker(), []

    @worker.task("query")
    def query(_input, context):
        worker.queue.cancel(context.task.id)
        ids.append(worker.queue.submit("query", unique="key", ttl=1).id)
        world.clock.advance(2)
        world.sweeper().sweep_once()

    worker.queue.submit("query", unique="key")
    worker.drain(raise_errors=True)

    assert [worker.queue.get(each).expiry_reason for each in ids] == ["waiting for its key"]
