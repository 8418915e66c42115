from collections.abc import Callable
from typing import Any

import pytest

from buquet import Queue, TaskStatus
from buquet.dashboard.widgets import short_id

Cli = Callable[..., Any]


@pytest.mark.parametrize("length", [4, 8, 9, 13, 20, 35, 36])
def test_id_prefix_finds_the_task(cli: Cli, queue: Queue, length: int) -> None:
    task = queue.submit("a")

    result = cli("status", task.id[:length].upper())

    assert result.stdout.startswith(f"id: {task.id}\n")


def test_id_prefix_of_multi_task_batch_is_ambiguous(cli: Cli, queue: Queue) -> None:
    tasks = queue.submit_many([("a", n) for n in range(3)])

    result = cli("cancel", tasks[1].id[:8])
    whole = cli("cancel", tasks[1].id)

    assert result.exit_code == 2
    assert "matches 3 tasks that were submitted together" in result.stderr
    assert (whole.exit_code, queue.get(tasks[0].id).status) == (0, TaskStatus.PENDING)


def test_the_short_id_of_an_ordered_task_is_accepted(cli: Cli, queue: Queue) -> None:
    tasks = [queue.submit(task_type, order_key="key") for task_type in "aabab"]
    queue.cancel_many([task.id for task in tasks[:2]])

    for task in tasks:
        assert cli("status", short_id(task.id)).stdout.startswith(f"id: {task.id}\n")
    assert "Add the last 4 digits" in cli("cancel", tasks[-1].id[:8]).stderr


@pytest.mark.long
def test_every_id_that_the_dashboard_shows_is_accepted(cli: Cli, queue: Queue) -> None:
    tasks = queue.submit_many([("a", n) for n in range(2)])

    assert cli("status", tasks[0].id[:8]).stdout.startswith(f"id: {tasks[0].id}\n")
    for task in (*tasks, queue.submit("a", unique=True)):
        assert cli("status", short_id(task.id)).stdout.startswith(f"id: {task.id}\n")
        cli("cancel", short_id(task.id))
        assert queue.get(task.id).status is TaskStatus.CANCELLED


def test_prefix_of_several_ids_is_ambiguous(cli: Cli, queue: Queue) -> None:
    for digits in ("aaaa1", "aaaa2"):
        queue.store.put(f"tasks/{digits}bcd-0000-4000-8000-000000000000.json", b"{}")

    result = cli("status", "aaaa")

    assert result.exit_code == 2
    assert "Type more digits" in result.stderr


def test_non_id_argument_suggests_filter_options(cli: Cli) -> None:
    result = cli("list", "failed")

    assert result.exit_code == 3
    assert "'failed' is not a task id" in result.stderr
    assert "--status" in result.stderr


def test_three_digits_are_too_few(cli: Cli) -> None:
    assert cli("status", "abc").exit_code == 2
