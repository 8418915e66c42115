"""Commands tell Django functions apart, and retries from scheduled tasks."""

import json
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from attrs import evolve
from prometheus_client import REGISTRY

from buquet import InvalidOptions, Queue, RetryPolicy, Worker, connect
from buquet.core.timing import last_activity_at
from buquet.errors import CannotRunNow
from buquet.testing import FakeClock

Cli = Callable[..., Any]


@pytest.mark.long
def test_a_function_is_filtered_and_counted_beside_its_queue(cli: Cli, queue: Queue) -> None:
    for name in ("club.mail", "club.mail", "club.sync"):
        queue.submit("django:default", {"task": name})

    def names(pattern: str) -> list[str]:
        return cli("list", "-s", "pending", "-t", pattern, "--fields", "name").stdout.split()

    assert names("*.sync") == ["club.sync"]
    assert names("django:default") == ["club.sync", "club.mail", "club.mail"]
    assert "spelling" not in cli("pause", "club.mail").stderr
    assert cli("cancel", "--type", "club.sync").stdout.startswith("1 task cancelled")
    found = json.loads(cli("stats", "--json").stdout)
    counts = [(each["name"], each["ready"], each["cancelled"]) for each in found["by_name"]]
    assert counts == [("club.mail", 2, 0), ("club.sync", 0, 1)]
    assert found["unfinished"]["django:default"]["ready"] == 2
    assert found["unserved"] == ["django:default"]


def test_metrics_count_a_function_and_its_queue(queue: Queue) -> None:
    queue.submit("django:counted", {"task": "club.mail"})

    of_type = {"task_type": "django:counted"}
    assert REGISTRY.get_sample_value("buquet_tasks_submitted_total", of_type) == 1
    for event, number in (("created", 1), ("failed", 0)):
        labels = of_type | {"function": "club.mail", "event": event}
        assert REGISTRY.get_sample_value("buquet_function_events_total", labels) == number


def test_retries_run_now_and_scheduled_tasks_stay(cli: Cli, queue: Queue) -> None:
    worker = Worker(queue, check=False)
    worker.task("mail")(lambda _, context: 1 / (context.attempt - 1))
    retry = queue.submit("mail", retry_policy=RetryPolicy(3600))
    later = queue.submit("mail", delay=timedelta(hours=1))
    worker.drain()

    assert "scheduled\tmail\t2\nretrying\tmail\t1\n" in cli("stats").stdout
    assert cli("run-now", "--retrying").stdout == "1 task expedited.\n"
    worker.drain()

    assert [queue.get(each.id).status for each in (retry, later)] == ["completed", "pending"]
    assert queue.run_now(later.id).is_available_at(queue.now())
    assert cli("run-now", retry.id).exit_code == 4
    with pytest.raises(CannotRunNow):
        queue.run_now(retry.id)
    with pytest.raises(InvalidOptions, match="True or False"):
        queue.list(retrying="no")


def test_a_piped_list_ends_with_the_function_if_there_is_one(cli: Cli, queue: Queue) -> None:
    queue.submit_many([("django:default", {"task": "club.mail"}), ("plain", None)])

    rows = [line.split("\t") for line in cli("list").stdout.splitlines()]

    assert {row[2]: row[7:] for row in rows} == {"django:default": ["club.mail"], "plain": []}


def test_an_estimate_counts_a_run_once_if_two_workers_planned_it() -> None:
    queue = connect("memory:", clock=FakeClock())
    queue.schedules.save("tick", "tick", every=timedelta(seconds=1))
    queue.schedules.plan()
    entries = [each.entry for each in queue.ledger.entries()]
    for each in entries:
        queue.store.put(evolve(each, tail="0" * 8).key, b"")

    stats = queue.stats()

    assert (stats.is_estimate, stats.unfinished["tick"].pending) == (True, len(entries))


def test_a_waiting_run_dates_from_when_it_was_due() -> None:
    clock = FakeClock()
    queue = connect("memory:", clock=clock)
    queue.schedules.save("tick", "tick", cron="* * * * *")
    queue.schedules.plan()
    clock.advance(125)

    run = queue.inspector.last_run(queue.schedules.get("tick"), queue.now())

    assert run is not None
    assert queue.now() - last_activity_at(run) == timedelta(seconds=5)
