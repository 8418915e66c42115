"""A view gives the right number, reason and advice."""

import json
import logging
from datetime import timedelta

import pytest

from buquet import Limit, Worker
from tests.cli.terminal import on_terminal
from tests.support.helpers import World, cancel_before_the_payload_is_read
from tests.support.workers import RUNNING_TASK_ID, write_heartbeat


def test_an_estimate_counts_the_running_tasks_that_heartbeats_report():
    queue = World().queue()
    waiting = [queue.submit("email").id for _ in range(101)]
    unnamed = RUNNING_TASK_ID.replace("f4", "e4")  # these two have ended since the heartbeat
    write_heartbeat(
        queue, running=(waiting[0], RUNNING_TASK_ID, unnamed), names={RUNNING_TASK_ID: "email"}
    )

    found = queue.stats()

    assert (found.is_estimate, found.running, found.unfinished["email"].running) == (True, 3, 2)


@pytest.mark.parametrize("has_worker", [False, True])
def test_only_a_queue_without_workers_is_told_to_start_one(cli, queue, has_worker):
    task = queue.submit("email", expires_at=queue.now() - timedelta(seconds=5))
    if has_worker:
        write_heartbeat(queue)

    for arguments in (["stats"], ["list", "-s", "expired"], ["status", task.id]):
        told = cli(*arguments).stderr
        assert ("buquet sweep" in told, "Start a worker" in told) == (True, not has_worker)


def test_status_names_the_shared_limit_that_a_task_waits_for(cli, queue):
    worker, seen = Worker(queue, check=False), []

    @worker.task("render", limit=Limit("gpu", concurrency=1))
    def render(is_first):
        if is_first:
            seen.append(cli("status", queue.submit("render", False).id).stdout)

    queue.submit("render", True)
    worker.drain()

    assert "status: pending\nwaits_for: the limit gpu (1 of 1 held)\n" in seen[0]


def test_status_shows_wait_reason_first_and_truncates_long_input(cli, environment, queue):
    task = queue.submit("email", "x" * 5000)
    write_heartbeat(queue, held_back=("email",))

    told = json.loads(cli("status", task.id, "--json").stdout)

    assert list(told)[:3] == ["id", "status", "waits_for"]
    assert len(on_terminal(environment, "status", task.id)) < 1000
    assert task.input in cli("status", task.id).stdout


def test_a_pause_says_that_it_has_created_the_file(cli, tmp_path):
    told = cli("pause").stderr

    assert (tmp_path / "queue.db").exists()
    assert "Created the file" in told
    assert "no file" not in told


def test_a_worker_with_many_types_counts_them_in_its_log(command, tmp_path, caplog):
    (tmp_path / "jobs.py").write_text(
        "from buquet import Worker, connect\nworker = Worker(connect(), check=False)\n"
        "for n in range(50): worker.task(f'shop.tasks.job_{n}')(lambda input: None)"
    )
    caplog.set_level(logging.INFO, "buquet")

    command("worker", "jobs:worker", "--burst")

    assert "Serving 50 task types from" in caplog.text


def test_a_forgotten_input_is_not_shown_as_null_or_as_damage(cli, queue, monkeypatch):
    task = queue.submit("mail", "x" * 70_000, forget_input="ended")
    cancel_before_the_payload_is_read(monkeypatch, queue, task)

    assert cli("list", "--fields", "input").stdout == "forgotten\n"
    assert "forgotten" in cli("status", task.id).stdout


def test_module_qualified_type_gets_no_spelling_suggestion(cli, queue):
    queue.submit("shop.send")

    assert "try:" not in cli("list", "--status", "failed", "--type", "shop.send").stderr
