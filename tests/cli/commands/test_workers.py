import json
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

from buquet import Queue
from buquet.core.records import Progress
from tests.cli.terminal import on_terminal, without_colours
from tests.support.workers import RUNNING_TASK_ID, claim_task, write_heartbeat

Cli = Callable[..., Any]


def test_workers_are_lines_in_a_pipe(cli: Cli, queue: Queue) -> None:
    beat = queue.now() - timedelta(seconds=3)
    write_heartbeat(queue, heartbeat_at=beat)
    lapsed = {"lease_expires_at": queue.now(), "heartbeat_at": beat, "running": ()}
    write_heartbeat(queue, id="web-2-1-aaaaaa", host="web-2", **lapsed)

    shown = [line.split("\t") for line in cli("workers").stdout.splitlines()]

    seen = beat.strftime("%Y-%m-%dT%H:%M:%SZ")
    assert shown == [
        ["web-1-4711-3eaf65", "web-1", "4711", "8", "healthy", seen, RUNNING_TASK_ID],
        ["web-2-1-aaaaaa", "web-2", "4711", "8", "lapsed", seen, "-"],
    ]


def test_json_output_has_all_worker_fields(cli: Cli, queue: Queue) -> None:
    progress = {RUNNING_TASK_ID: Progress(0.4, "rows", queue.now())}
    write_heartbeat(queue, progress=progress, counters={"completed": 3})

    (told,) = json.loads(cli("workers", "--json").stdout)

    assert told["state"] == "healthy"
    assert told["running"] == [RUNNING_TASK_ID]
    assert told["progress"][RUNNING_TASK_ID]["fraction"] == 0.4
    assert told["counters"] == {"completed": 3}


def test_workers_are_a_table_with_their_tasks_on_a_terminal(
    environment: dict[str, str], queue: Queue, tmp_path: Path
) -> None:
    progress = {RUNNING_TASK_ID: Progress(0.4, "rows 400 of 1000 \x1b[2J" + 80 * "x", queue.now())}
    write_heartbeat(queue, progress=progress)
    write_heartbeat(queue, id="w" * 80, running=(RUNNING_TASK_ID,) * 12)
    write_heartbeat(queue, id="gone", lease_expires_at=queue.now())

    shown = without_colours(on_terminal(environment, "workers", folder=tmp_path)).splitlines()

    assert shown[0].startswith("WORKER ")
    assert {"healthy", "lapsed"} <= {line.split()[-1] for line in shown}
    assert any(f"  {RUNNING_TASK_ID}   40%  rows 400 of 1000 \\x1b[2Jxx" in line for line in shown)
    assert "  and 2 more" in shown
    assert max(len(line) for line in shown) <= 80


def test_tasks_of_worker_with_expired_lease_are_not_shown_as_running(
    cli: Cli, queue: Queue, environment: dict[str, str], tmp_path: Path
) -> None:
    progress = {RUNNING_TASK_ID: Progress(0.07, "rows 7 of 100", queue.now())}
    write_heartbeat(queue, lease_expires_at=queue.now(), progress=progress)

    shown = without_colours(on_terminal(environment, "workers", folder=tmp_path)).splitlines()
    (told,) = json.loads(cli("workers", "--json").stdout)

    assert shown[1].split()[3] == "0"
    assert shown[2:] == ["  had 1 task at its last heartbeat; other workers take over"]
    assert cli("workers").stdout.endswith("\t-\n")
    assert (told["running"], told["progress"], told["last_running"]) == ([], {}, [RUNNING_TASK_ID])


def test_threads_that_were_lost_are_shown(
    queue: Queue, environment: dict[str, str], tmp_path: Path
) -> None:
    write_heartbeat(queue, counters={"lost_threads": 3, "completed": 7})

    shown = without_colours(on_terminal(environment, "workers", folder=tmp_path))

    assert "stuck in handlers or hooks: 3 threads" in shown
    assert max(map(len, shown.splitlines())) <= 80


def test_no_workers_prints_no_rows(cli: Cli) -> None:
    assert cli("workers").stdout == ""
    assert json.loads(cli("workers", "--json").stdout) == []


def test_out_of_range_progress_is_clamped(cli: Cli, queue: Queue) -> None:
    task = queue.submit("email")
    claim_task(queue, task.id)
    write_heartbeat(
        queue, running=(task.id,), progress={task.id: Progress(1e308, "rows", queue.now())}
    )

    assert f"{task.id}=100%" in cli("workers").stdout
    assert "progress: 100% rows" in cli("status", task.id).stdout


def test_only_a_task_that_is_done_is_shown_at_100_percent(
    cli: Cli, queue: Queue, environment: dict[str, str], tmp_path: Path
) -> None:
    write_heartbeat(queue, progress={RUNNING_TASK_ID: Progress(0.999, "rows", queue.now())})

    assert f"{RUNNING_TASK_ID}=99%" in cli("workers").stdout
    assert f"{RUNNING_TASK_ID}   99%  rows" in on_terminal(environment, "workers", folder=tmp_path)
