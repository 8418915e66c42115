import json
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from rich.cells import cell_len

from buquet import Queue
from buquet.cli.commands import live
from buquet.cli.commands.live import ChangeFeed, RequestBudget
from buquet.client.query.selection import Selection
from buquet.testing import FakeClock
from tests.cli.terminal import on_terminal, without_colours
from tests.support.s3_servers import S3Server

Cli = Callable[..., Any]


def test_each_change_is_a_line(cli: Cli, queue: Queue) -> None:
    task = queue.submit("mail")
    queue.cancel(task.id)

    result = cli("tail", "--since", "1h", "--limit", "2")

    rows = [line.split("\t") for line in result.stdout.splitlines()]
    assert result.exit_code == 0
    assert [row[1:5] for row in rows] == [
        [task.id, "pending", "mail", "created"],
        [task.id, "cancelled", "mail", "cancelled"],
    ]


def test_filters_apply_to_changes(cli: Cli, queue: Queue) -> None:
    for name in ("shop.mail", "shop.pay", "other"):
        queue.cancel(queue.submit(name).id)
    asked = ("--since", "1h", "-s", "cancelled", "-t", "shop.*", "--limit", "2", "--json")

    told = [json.loads(line) for line in cli("tail", *asked).stdout.splitlines()]

    assert {(each["task_type"], each["status"]) for each in told} == {
        ("shop.mail", "cancelled"),
        ("shop.pay", "cancelled"),
    }


@pytest.mark.long
def test_changes_appear_while_it_runs_and_a_signal_ends_it(
    environment: dict[str, str], queue: Queue
) -> None:
    task = queue.submit("mail")
    with subprocess.Popen(
        [sys.executable, "-m", "buquet", "tail", "-t", "mail", "--since", "1h"],
        env=environment,
        stdout=subprocess.PIPE,
        text=True,
    ) as running:
        assert running.stdout is not None
        created = running.stdout.readline()
        queue.cancel(task.id)
        cancelled = running.stdout.readline()
        running.send_signal(signal.SIGTERM)
        assert running.wait(30) == 0

    assert (created.split("\t")[2], cancelled.split("\t")[2]) == ("pending", "cancelled")


@pytest.mark.long
def test_tail_stays_within_its_request_budget_per_minute(
    moto: S3Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(live, "REQUESTS_PER_MINUTE", share := 10)
    clock = FakeClock()
    minutes: Counter[int] = Counter()

    def wait(seconds: float) -> bool:
        clock.advance(seconds)
        return clock.monotonic() - begun > 300

    def spend(operation: str) -> None:
        minutes[int(clock.monotonic() - begun) // 60] += 1
        budget.spend(operation)

    begun = clock.monotonic()
    budget = RequestBudget(clock, wait)
    queue = Queue(moto.store(on_request=spend))
    since = queue.now() - timedelta(minutes=1)
    tasks = [queue.submit("a") for _ in range(share + 5)]
    minutes.clear()

    found = list(ChangeFeed(queue, budget, Selection.of({}), since))

    assert {task.id for task, _ in found} == {task.id for task in tasks}
    assert len(found) == len(tasks)
    assert max(minutes.values()) <= share + 2


def test_a_change_fits_a_terminal(environment: dict[str, str], queue: Queue) -> None:
    queue.submit("a.very.long.task.type" * 5)

    for width in (80, 200):
        shown = on_terminal(environment, "tail", "--since", "1h", "--limit", "1", width=width)
        (line,) = without_colours(shown).splitlines()
        assert cell_len(line) <= width
