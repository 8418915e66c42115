import json
from collections.abc import Callable
from typing import Any

import pytest

from buquet import PermanentError, Queue, Worker

Cli = Callable[..., Any]


@pytest.fixture
def done(queue: Queue) -> list[str]:
    """A task that has completed, and one that has failed."""
    worker = Worker(queue)
    worker.task("sum")(sum)

    @worker.task("fail")
    def fail(input: Any) -> None:
        raise PermanentError("no such customer")

    tasks = [queue.submit("sum", [1, 2]), queue.submit("fail")]
    worker.drain()
    return [task.id for task in tasks]


def test_wait_prints_the_output_of_a_completed_task(cli: Cli, done: list[str]) -> None:
    result = cli("wait", done[0])

    assert (result.exit_code, result.stdout) == (0, f"{done[0]}\tcompleted\t3\n")


def test_the_exit_code_of_wait_says_if_one_has_not_completed(cli: Cli, done: list[str]) -> None:
    result = cli("wait", "-", "--json", input="\n".join(done))

    completed, failed = json.loads(result.stdout)
    assert result.exit_code == 1
    assert (completed["output"], failed["status"]) == (3, "failed")
    assert "no such customer" in failed["last_error"]


def test_wait_shows_unfinished_tasks_on_timeout(cli: Cli, queue: Queue, done: list[str]) -> None:
    pending = queue.submit("sum").id

    result = cli("wait", pending, done[0], "--timeout", "0")

    assert result.exit_code == 1
    assert result.stdout == f"{pending}\tpending\t-\n{done[0]}\tcompleted\t3\n"
    assert result.stderr == "Timed out: 1 task has not finished.\n"
