import json
import os
import pty
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest
from rich.cells import cell_len

from buquet import Queue
from buquet.cli.commands.live import _screen_lines
from buquet.core import texts
from buquet.core.keys import minute_of
from buquet.core.records import Ended
from tests.cli.terminal import without_colours
from tests.support.workers import claim_task, write_heartbeat

Cli = Callable[..., Any]


def test_top_shows_waiting_and_running_tasks(queue: Queue) -> None:
    waits, runs = queue.submit("mail"), queue.submit("pay")
    claim_task(queue, runs.id)
    write_heartbeat(queue, running=(runs.id,))
    queue.pause("mail")

    for width in (80, 200):
        lines = [line.plain for line in _screen_lines(queue, width)]
        assert "1 worker alive, 1 task running" in lines
        assert "paused: mail" in lines
        assert any(line.split()[:2] == [waits.task_type, "1"] for line in lines)
        assert any(line.startswith(runs.id) for line in lines)
        assert max(map(cell_len, lines)) <= width


def test_it_shows_how_many_tasks_have_ended_in_the_last_minutes(queue: Queue) -> None:
    now = minute_of(queue.now())
    write_heartbeat(
        queue, ended=(Ended(now - 5, 100), Ended(now - 4, 20), Ended(now, 10, failed=3))
    )

    lines = [line.plain for line in _screen_lines(queue, 200)]

    assert "last 5 minutes: 30 completed, 3 failed, 0 expired" in lines


@pytest.mark.long
def test_q_quits_and_restores_the_terminal(environment: dict[str, str], queue: Queue) -> None:
    queue.submit("mail")
    main, side = pty.openpty()
    env = environment | {"TERM": "xterm-256color", "LINES": "24"}
    with subprocess.Popen(
        [sys.executable, "-m", "buquet", "top"], stdin=side, stdout=side, stderr=side, env=env
    ) as running:
        os.close(side)
        shown = b""
        while b"mail" not in shown:
            shown += os.read(main, 65536)
        os.write(main, b"q")
        while b"\x1b[?1049l" not in shown:  # back from the alternate screen
            shown += os.read(main, 65536)
        assert running.wait(30) == 0
    os.close(main)

    assert "0 workers alive, 0 tasks running" in without_colours(shown.decode())


def test_in_a_pipe_it_is_shown_once(cli: Cli, queue: Queue) -> None:
    queue.submit("mail")

    assert "ready\tmail\t1\n" in cli("top").stdout
    assert json.loads(cli("top", "--json").stdout)["unfinished"]["mail"]["ready"] == 1


def test_it_shows_when_a_pause_ends(queue):
    queue.pause("mail", duration=600)

    [line] = [line.plain for line in _screen_lines(queue, 80) if line.plain.startswith("paused")]

    until = texts.absolute(queue.paused()["mail"].until)
    assert line.startswith(f"paused: mail until {until} (in ")
