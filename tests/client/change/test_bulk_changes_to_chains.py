"""Bulk changes keep a chain intact, in whatever order its tasks are found."""

from collections import Counter

import pytest
from typer.testing import CliRunner

from buquet import CannotReplay, Worker
from buquet.cli.app import app
from buquet.cli.commands import changes
from tests.support.helpers import World


@pytest.fixture
def queue(sqlite_queue):
    return sqlite_queue


@pytest.fixture
def ids(queue):
    """Five tasks, each of which depends on the two before it."""
    ids = []
    for number in range(5):
        ids.append(queue.submit("step", number, depends_on=ids[-2:]).id)
    return ids


def run(queue):
    steps = []
    worker = Worker(queue, check=False)
    worker.task("step")(steps.append)
    worker.drain()
    return steps


@pytest.mark.parametrize("action", ["replay", "resubmit"])
def test_chain_given_in_reverse_order_runs_again(queue, ids, action):
    queue.cancel(ids[0])

    for dry_run in (True, False):
        report = queue.change_many(action, ids[::-1], dry_run=dry_run)
        assert ([task.input for task in report.changed], report.errors) == ([4, 3, 2, 1, 0], {})

    assert run(queue) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(("end", "action"), [("cancel", "replay"), ("expire", "resubmit")])
def test_chain_may_span_chunks_of_a_bulk_command(queue, url, ids, end, action, monkeypatch):
    monkeypatch.setattr(changes, "TASKS_PER_CHUNK", 2)
    queue.change_many(end, ids[:1])

    for preview in (["--dry-run"], []):
        done = CliRunner().invoke(app, [action, "--type", "step", "--url", url, *preview])
        assert (done.exit_code, done.stdout[:7]) == (0, "5 tasks")

    assert run(queue) == [0, 1, 2, 3, 4]


def test_a_replay_stops_at_a_task_that_was_left_out(queue, ids):
    queue.cancel(ids[0])

    report = queue.replay_many([ids[3], ids[1], ids[0]])

    assert {key: type(error) for key, error in report.errors.items()} == {ids[3]: CannotReplay}
    assert run(queue) == [0, 1]


def test_a_copy_depends_on_the_latest_copy_of_an_archived_dependency(queue, ids):
    head = ids[0]
    for _ in range(2):
        queue.mark_expired(head)
        head = queue.resubmit_many([head], archive=True).changed[0].id

    queue.resubmit_many(status="expired")

    assert run(queue) == [0, 1, 2, 3, 4]
    assert Counter(task.status for task in queue.list()) == {"archived": 6, "completed": 5}


def test_given_dependencies_replace_those_of_the_originals(queue, ids):
    queue.cancel(ids[0])

    copies = queue.resubmit_many(ids, depends_on=ids[0]).changed

    assert {task.depends_on for task in copies} == {(ids[0],)}


@pytest.mark.long
def test_many_single_dependents_of_one_task_get_one_warning(caplog):
    queue = World().queue()
    parent = queue.submit("part", 0)

    for count, warnings in ((100, 0), (3, 1)):
        for number in range(count):
            queue.submit("next", number, depends_on=parent)
        assert caplog.text.count("submit_many") == warnings
