"""An exception group, as from `asyncio.TaskGroup`, is judged by its members."""

import asyncio
from datetime import timedelta

import pytest

from buquet import PermanentError, RescheduleError, RetryableError, Worker, WorkerStopping
from buquet.errors import HandlerOutdated


def run_once(queue, errors, **options):
    async def fail(error):
        raise error

    async def fail_together():
        async with asyncio.TaskGroup() as group:
            for error in errors:
                group.create_task(fail(error))

    worker = Worker(queue, check=False)
    worker.task("job", **options)(lambda _: asyncio.run(fail_together()))
    task = queue.submit("job")
    worker.drain()
    return queue.get(task.id)


@pytest.mark.parametrize(
    ("errors", "options", "is_retried"),
    [
        ([ValueError()], {}, True),
        ([PermanentError()], {}, False),
        ([PermanentError()], {"retry_on": Exception}, False),
        ([PermanentError()], {"retry_on": ExceptionGroup}, False),
        ([OSError(), PermanentError()], {}, False),
        ([ExceptionGroup("inner", [PermanentError()])], {}, False),
        ([KeyError()], {"give_up_on": KeyError}, False),
        ([OSError(), KeyError()], {"give_up_on": KeyError}, False),
        ([OSError()], {"give_up_on": ExceptionGroup}, False),
        ([OSError(), TimeoutError()], {"retry_on": OSError}, True),
        ([OSError(), KeyError()], {"retry_on": OSError}, False),
        ([KeyError()], {"retry_on": (OSError, ExceptionGroup)}, True),
        ([RetryableError()], {"retry_on": OSError}, True),
        ([RetryableError()], {"give_up_on": Exception}, True),
        ([OSError(), RescheduleError(60)], {"retry_on": OSError}, True),
        ([OSError(), WorkerStopping()], {"retry_on": OSError}, True),
    ],
    ids=repr,
)
def test_group_is_retried_if_each_member_would_be(queue, errors, options, is_retried):
    task = run_once(queue, errors, **options)

    assert (task.status, task.attempt) == ("pending" if is_retried else "failed", 1)
    assert "ExceptionGroup" in task.last_error
    assert type(errors[-1]).__name__ in task.last_error


def test_retry_waits_for_the_longest_delay_of_a_member(queue):
    errors = [RetryableError(delay=60), RetryableError(delay=600), OSError()]

    task = run_once(queue, errors)

    assert task.available_at - queue.now() == timedelta(seconds=600)


def test_group_of_reschedules_postpones_without_using_an_attempt(queue):
    task = run_once(queue, [RescheduleError(60), RescheduleError(600)])

    assert (task.status, task.attempt) == ("pending", 0)
    assert task.available_at - queue.now() == timedelta(seconds=600)


def test_group_that_needs_newer_code_is_treated_like_its_member(queue):
    task = run_once(queue, [HandlerOutdated("input.size is new")])

    assert task.status == "failed"  # a drain doesn't wait for other workers
    assert task.last_error.startswith("PermanentError: input.size is new")
