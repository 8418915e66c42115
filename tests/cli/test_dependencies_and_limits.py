"""Commands submit and show dependencies, and show who holds a limit."""

import json
from collections.abc import Callable
from typing import Any

import pytest

from buquet import Limit, Queue, Worker
from buquet.cli.commands.stats import shared_limit_lines
from buquet.client.query import tree
from buquet.store import MemoryStore
from buquet.testing import FaultyStore

Cli = Callable[..., Any]


def test_submit_takes_dependencies_from_arguments_and_stdin(cli: Cli, queue: Queue) -> None:
    one, two = queue.submit("fetch"), queue.submit("resize")
    given = ("--depends-on", one.id[:8], "--depends-on", "-")
    join = cli("submit", "-t", "zip", *given, input=two.id).stdout.strip()
    line = {"type": "mail", "depends_on": join[:8], "on_dependency_failure": "run"}
    last = cli("submit-many", "-", input=json.dumps(line)).stdout.strip()
    worker = Worker(queue, check=False)
    worker.task("fetch")(lambda _: None)
    worker.drain()

    assert queue.get(last).on_dependency_failure == "run"
    assert cli("status", last).stdout.splitlines()[-5:] == [
        "dependencies: 0 of 1 completed",
        f"- {join}  pending  zip",
        "  dependencies: 1 of 2 completed",
        f"  - {two.id}  pending  resize",
        f"  - {one.id}  completed  fetch",
    ]
    assert json.loads(cli("status", join, "--json").stdout)["dependencies"]["completed"] == 1
    assert set(cli("list", "--waiting", "--fields", "id").stdout.split()) == {join, last}
    backlog = queue.stats().unfinished["zip"]
    assert (backlog.ready, backlog.scheduled, backlog.waiting) == (0, 0, 1)


@pytest.mark.parametrize(
    ("given", "code"),
    [
        ("--depends-on abcd", 3),
        ("--depends-on -", 2),
        ("--depends-on - --input -", 2),
        ("--on-dependency-failure ignore", 2),
    ],
)
def test_a_bad_dependency_stores_nothing(cli: Cli, queue: Queue, given: str, code: int) -> None:
    assert cli("submit", "-t", "zip", *given.split(), input="").exit_code == code
    assert not list(queue.list())


def test_dependents_are_replayed(cli: Cli, queue: Queue) -> None:
    part = queue.submit("resize")
    join = queue.submit("zip", depends_on=part)
    queue.cancel(part.id)
    assert queue.get(join.id).status == "cancelled"

    assert cli("replay", part.id, "--dependents").exit_code == 0
    assert queue.get(join.id).is_waiting


@pytest.mark.long
def test_the_tree_of_a_wide_join_or_a_long_chain_takes_few_reads() -> None:
    queue = Queue(store := FaultyStore(MemoryStore()))
    parts = [queue.submit(kind) for kind in ["done"] * 60 + ["open"] * 60]
    last = join = queue.submit("join", depends_on=parts)
    for _ in range(20):
        last = queue.submit("step", depends_on=last)
    worker = Worker(queue, check=False)
    worker.task("done")(lambda _: None)
    worker.drain()
    join = queue.get(join.id)
    store.calls.clear()

    assert queue.inspector.tree(join).progress == "at least 60 of 120 completed"
    assert len(store.calls) == tree.MAX_BATCHES_READ
    store.calls.clear()
    assert queue.inspector.tree(last).progress == "0 of 1 completed"
    assert len(store.calls) == tree.MAX_DEPTH
    for kind in ("open", "join"):
        worker.task(kind)(lambda _: None)
    worker.drain()
    assert queue.inspector.tree(queue.get(join.id)).progress == "120 of 120 completed"


@pytest.mark.long
def test_stats_show_the_busiest_limits(cli: Cli, queue: Queue) -> None:
    worker, seen = Worker(queue, check=False), []

    @worker.task("sync", limit=Limit("sync", concurrency=1, per="customer"))
    def sync(_: object) -> None:
        if not seen:
            seen.extend((queue.stats(), json.loads(cli("stats", "--json").stdout)))

    queue.submit_many([("sync", {"customer": "ann"})] * 4, priority=1)
    queue.submit_many([("sync", {"customer": number}) for number in range(25)])
    worker.drain()

    lines = [each.plain for each in shared_limit_lines(seen[0], 80)]
    assert lines[:2] == ["Limit sync ann: 1 of 1 held, 3 ready", f"  held by {worker.id} (1)"]
    assert lines[-1] == "and 6 more limits"
    assert seen[1]["limits"][0]["holders"] == {worker.id: 1}
    assert queue.stats().limits == ()


def test_a_limit_that_no_worker_has_used_is_shown_with_its_task(queue: Queue) -> None:
    Worker(queue).task("sync", limit=Limit("crm", concurrency=1))(lambda _: None)
    queue.submit("sync")

    (line,) = shared_limit_lines(queue.stats(), 80)

    assert line.plain.endswith(" for sync: 1 ready")


def test_a_cancelled_dependent_shows_the_cause(cli: Cli, queue: Queue) -> None:
    first = queue.submit("fetch")
    second = queue.submit("zip", depends_on=first)
    queue.cancel(first.id)

    for command in (("status", second.id), ("list", "--format", "table")):
        assert f"dependency {first.id} was cancelled" in cli(*command).stdout


def test_resubmit_replaces_dependencies(cli: Cli, queue: Queue) -> None:
    old, new = queue.submit("fetch"), queue.submit("fetch")
    join = queue.cancel(queue.submit("zip", depends_on=old).id)

    assert cli("resubmit", join.id, "--depends-on", "-", input="").exit_code == 2
    assert cli("resubmit", "-", "--depends-on", "-", input=join.id).exit_code == 2
    copy = cli("resubmit", join.id, "--depends-on", new.id[:8]).stdout.strip()

    assert list(queue.get(copy).depends_on) == [new.id]
