"""At 80 columns, views stay short, and hide nothing that a user must type."""

import pytest
from attrs import evolve

from buquet.cli.output.lists import _task_lines
from tests.cli.terminal import on_terminal, without_colours
from tests.support.workers import write_heartbeat


@pytest.fixture
def shown(environment, tmp_path):
    return lambda *args: without_colours(on_terminal(environment, *args, folder=tmp_path))


def test_schedules_have_their_whole_names(queue, shown):
    names = ["short", *(f"shop.{each}.tasks.{'long_' * 9}name" for each in ("a" * 20, "a" * 19))]
    for name in names:
        queue.schedules.save(name[-79:], "email", cron="@yearly")

    lines = shown("schedule", "list").splitlines()

    assert {name[-79:] for name in names} <= {line.split()[0] for line in lines}
    assert sum("@yearly" in line for line in lines) == 3
    assert max(map(len, lines)) <= 80


def test_stats_explains_only_the_columns_that_it_shows(queue, shown):
    queue.submit("a.long.name." * 5)
    without = shown("stats")
    queue.cancel(queue.submit("email").id)
    queue.submit("email", ttl=200)

    assert "NEAR" not in without
    assert "last day" not in without
    assert "NEAR: deadline within 5 minutes. CANCEL" in shown("stats")


def test_a_worker_with_thousands_of_queues_takes_a_few_lines(queue, shown):
    queues = {f"type{number}": f"queue{number}" for number in range(3000)}
    write_heartbeat(queue, task_types=tuple(queues), queue_by_type=queues)

    assert len(shown("workers")) < 600


def test_list_says_once_that_the_worker_of_an_expired_task_was_lost(world):
    task = world.queue().submit("email")
    error = "worker lost: w1 stopped responding."
    expiry = evolve(task.history[0], event="expired", details={"reason": "worker lost"})

    def last_line(last_error):
        expired = evolve(task, history=(expiry,), last_error=last_error)
        return list(_task_lines(expired, task.created_at, 80))[-1].plain.strip()

    assert last_line(error) == error
    assert last_line("KeyError: 'a'") == "worker lost: KeyError: 'a'"
