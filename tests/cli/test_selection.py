import json
import re
from collections.abc import Callable
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import pytest
from attrs import fields_dict, frozen
from rich.cells import cell_len

from buquet import InvalidOptions, PermanentError, Queue, TaskStatus, Worker, connect
from buquet.cli.commands import changes
from buquet.cli.selection import Selector
from buquet.testing import FakeClock
from tests.cli.terminal import on_terminal, without_colours
from tests.docs.reading import ROOT
from tests.support.values import AWKWARD_HEADER_VALUES

Cli = Callable[..., Any]


def ids_in(result: Any) -> list[str]:
    return [line.split("\t")[0] for line in result.stdout.splitlines()]


@pytest.fixture
def failed(queue: Queue) -> list[str]:
    """Tasks that failed for two reasons: two of them for the first."""
    worker = Worker(queue)

    @worker.task("shop.pay")
    def pay(input: str) -> None:
        raise PermanentError(input)

    tasks = queue.submit_many([("shop.pay", text) for text in ("Card refused", "card lost", "no")])
    worker.drain()
    return [task.id for task in tasks]


# --- filters


def test_tasks_are_chosen_by_type_pattern_error_and_worker(
    cli: Cli, queue: Queue, failed: list[str]
) -> None:
    other = queue.submit("mail").id
    worker_id = queue.get(failed[0]).worker_id or ""

    assert set(ids_in(cli("list", "-t", "shop.*"))) == set(failed)
    assert set(ids_in(cli("list", "--error", "CARD"))) == set(failed[:2])
    assert ids_in(cli("list", "--input", "LOST")) == [failed[1]]
    assert set(ids_in(cli("list", "--worker", worker_id[:8]))) == set(failed)
    assert ids_in(cli("list", "-t", "m*")) == [other]


def test_tasks_are_chosen_by_when_they_changed_last(cli: Cli, queue: Queue, url: str) -> None:
    clock = FakeClock(queue.now() - timedelta(hours=3))
    with connect(url, clock=clock) as earlier:
        old = earlier.submit("a").id
    new = queue.submit("a").id
    an_hour_ago = (queue.now() - timedelta(hours=1)).isoformat()

    assert ids_in(cli("list", "--since", "2h")) == ids_in(cli("list", "--since", an_hour_ago))
    assert ids_in(cli("list", "--since", "2h")) == [new]
    assert ids_in(cli("list", "--since", "9999999d")) == ids_in(cli("list"))
    assert ids_in(cli("list", "--until", "2h")) == [old]


def test_limit_option_is_rejected_with_task_ids(cli: Cli, queue: Queue) -> None:
    task = queue.submit("a")

    result = cli("cancel", task.id, "--limit", "1")

    assert (result.exit_code, result.stdout) == (2, "")
    assert "ids or --limit" in result.stderr
    assert queue.get(task.id) == task


@pytest.mark.parametrize("command", ["cancel", "replay", "resubmit", "archive"])
@pytest.mark.parametrize("given", [[], ["--limit", "5"], ["abcd", "--status", "failed"]], ids=str)
def test_bulk_change_requires_either_ids_or_filters(
    cli: Cli, queue: Queue, command: str, given: list[str]
) -> None:
    task = queue.submit("a")

    result = cli(command, *given)

    assert (result.exit_code, result.stdout) == (2, "")
    assert "filters such as --status" in result.stderr
    assert queue.get(task.id) == task


# --- changes by filter


def test_bulk_change_by_filter_prints_a_summary(cli: Cli, queue: Queue, failed: list[str]) -> None:
    result = cli("replay", "--error", "card")

    assert (result.exit_code, result.output) == (0, "2 tasks replayed.\n")
    assert [queue.get(each).status for each in failed] == ["pending", "pending", "failed"]


def test_a_change_by_filter_is_one_json_document(
    cli: Cli, queue: Queue, failed: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "TASKS_PER_CHUNK", 2)

    told = json.loads(cli("archive", "--status", "failed", "--json").stdout)

    assert set(told.pop("archived")) == set(failed)
    assert told == {"dry_run": False, "errors": {}}


def test_limit_option_applies_to_bulk_changes(cli: Cli, queue: Queue, failed: list[str]) -> None:
    assert cli("archive", "-s", "failed", "-n", "2").stdout == "2 tasks archived.\n"
    assert len(list(queue.list("failed"))) == 1


@pytest.mark.parametrize("command", ["replay", "resubmit", "archive"])
def test_a_dry_run_changes_nothing(cli: Cli, queue: Queue, failed: list[str], command: str) -> None:
    before = list(queue.list())

    by_filter = cli(command, "--status", "failed", "--dry-run")
    by_id = cli(command, failed[0], "--dry-run")

    assert by_filter.stdout.startswith("3 tasks would be ")
    assert ids_in(by_id) == [failed[0]]
    assert "Nothing was changed" in by_id.stderr
    assert list(queue.list()) == before


def test_resubmit_by_filter_archives_the_originals(
    cli: Cli, queue: Queue, failed: list[str]
) -> None:
    first = cli("resubmit", "--status", "failed")
    again = cli("resubmit", "--status", "failed")

    assert (first.stdout, again.stdout) == ("3 tasks resubmitted.\n", "0 tasks resubmitted.\n")
    assert {queue.get(each).status for each in failed} == {TaskStatus.ARCHIVED}
    assert len(list(queue.list("pending"))) == 3


@pytest.mark.parametrize("by_ids", [True, False])
def test_new_tasks_run_before_tasks_resubmitted_with_lower_priority(
    cli: Cli, queue: Queue, by_ids: bool
) -> None:
    old = [
        queue.submit("mail", "single", priority=5),
        queue.submit("mail", "unique", unique="key"),
        *queue.submit_many([("mail", "batched")] * 3),
    ]
    queue.cancel_many(task.id for task in old)
    which = [task.id for task in old] if by_ids else ["--status", "cancelled"]

    assert cli("resubmit", "--priority", "-10", *which).exit_code == 0

    assert [task.priority for task in queue.list("pending")] == [-10] * 5
    queue.submit("mail", "fresh")
    worker, ran = Worker(queue, threads=1), []
    worker.task("mail")(ran.append)
    worker.run(burst=True)
    assert ran[0] == "fresh"
    assert sorted(ran[1:]) == sorted(task.input for task in old)


@pytest.mark.parametrize(("options", "priority"), [([], 5), (["--priority=0"], 0)])
def test_a_copy_keeps_its_priority_unless_one_is_given(
    cli: Cli, queue: Queue, options: list[str], priority: int
) -> None:
    old = queue.cancel(queue.submit("mail", priority=5).id)

    copy_id = cli("resubmit", old.id, *options).stdout.strip()

    assert queue.get(copy_id).priority == priority


def test_a_preview_of_a_resubmit_takes_a_priority(
    cli: Cli, queue: Queue, failed: list[str]
) -> None:
    before = list(queue.list())

    by_filter = cli("resubmit", "--status", "failed", "--priority", "-10", "--dry-run")
    by_ids = cli("resubmit", *failed, "--priority", "-10", "--dry-run")

    assert by_filter.stdout == "3 tasks would be resubmitted.\n"
    assert ids_in(by_ids) == failed
    assert list(queue.list()) == before


@pytest.mark.parametrize("wrong", ["101", "-101", "1.5", ""])
def test_resubmit_refuses_a_priority_as_submit_does(
    cli: Cli, queue: Queue, failed: list[str], wrong: str
) -> None:
    submit = cli("submit", "--type", "mail", "--priority", wrong)

    resubmit = cli("resubmit", "--status", "failed", "--priority", wrong)

    assert resubmit.exit_code == submit.exit_code == 2
    assert resubmit.stderr == submit.stderr.replace("buquet submit", "buquet resubmit")
    assert {task.status for task in queue.list()} == {TaskStatus.FAILED}


def test_cancel_by_several_filters_tells_what_became_of_the_tasks(cli: Cli, queue: Queue) -> None:
    kept, *others = queue.submit_many([("b", 0), ("a", 1), ("a", 2)])

    told = json.loads(cli("cancel", "-t", "a*", "-s", "pending", "--json").stdout)

    assert set(told.pop("cancelled")) == {task.id for task in others}
    assert told == {
        "dry_run": False, "requested": [], "ended": [], "not_found": [], "errors": {}
    }  # fmt: skip
    assert queue.get(kept.id).status is TaskStatus.PENDING


def test_interrupted_bulk_change_reports_remainder_and_can_be_rerun(
    cli: Cli, queue: Queue, failed: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    import os
    import signal

    archive, stopped = Queue.change_many, []
    stop_on_signal, stop_events = changes.stop_on_signal, []

    @contextmanager
    def noting_the_event(*args: Any) -> Any:
        with stop_on_signal(*args) as stop:
            stop_events.append(stop)
            yield stop

    monkeypatch.setattr(changes, "stop_on_signal", noting_the_event)

    def interrupted(*args: Any, **options: Any) -> Any:
        report = archive(*args, **options)
        if not stopped:
            os.kill(os.getpid(), signal.SIGINT)
            stopped.append(stop_events[0].wait(30))  # for the thread that hears it
        return report

    monkeypatch.setattr(changes, "TASKS_PER_CHUNK", 1)
    monkeypatch.setattr(Queue, "change_many", interrupted)
    first, again = (cli("archive", "--status", "failed") for _ in range(2))

    assert (first.exit_code, first.stdout) == (130, "1 task archived.\n")
    assert first.stderr == "2 tasks are left. Run the same command again to continue.\n"
    assert (again.exit_code, again.stdout) == (0, "2 tasks archived.\n")


# --- how a list is written


def test_a_list_has_the_fields_that_are_asked_for(cli: Cli, failed: list[str]) -> None:
    asked = ("list", "--error", "refused", "--fields", "id,last_error,expires_at,ended_at,input")

    (row,) = (line.split("\t") for line in cli(*asked).stdout.splitlines())
    (told,) = json.loads(cli(*asked, "--json").stdout)

    assert (row[0], row[1][:28], row[2]) == (failed[0], "PermanentError: Card refused", "-")
    assert row[3].endswith("Z")
    assert row[4] == '"Card refused"'
    assert list(told) == ["id", "last_error", "expires_at", "ended_at", "input"]
    assert (told["expires_at"], told["input"]) == (None, "Card refused")


def test_every_field_of_the_manual_can_be_listed(cli: Cli, queue: Queue) -> None:
    overview = (ROOT / "docs/reference/index.md").read_text()
    section = overview.partition("\n## Task\n")[2].partition("\n## ")[0]
    cells = re.findall(r"^\| (`.+?) \|", section, re.MULTILINE)
    names = re.findall(r"`(\w+)`", "".join([*cells, section.partition("rarer fields")[2]]))
    task = queue.submit("a", depends_on=queue.submit("b"))
    queue.cancel(task.id, reason="wrong price")
    asked = ("list", "--type", "a", "--fields", ",".join(names))

    row = dict(zip(names, cli(*asked).stdout.rstrip("\n").split("\t"), strict=True))
    (document,) = json.loads(cli(*asked, "--json").stdout)

    assert list(document) == names
    for fields in (row, document):
        assert (fields["cancel_reason"], fields["outcome"]) == ("wrong price", "cancelled")


def test_an_unknown_field_is_refused_with_a_suggestion(cli: Cli) -> None:
    result = cli("list", "--fields", "id,type")

    assert result.exit_code == 2
    assert "Unknown task field 'type'. Did you mean 'task_type'?" in result.stderr


def test_a_list_can_be_json_lines(cli: Cli, failed: list[str]) -> None:
    lines = cli("list", "--format", "jsonl", "--fields", "id").stdout.splitlines()

    assert {json.loads(line)["id"] for line in lines} == set(failed)


def test_a_table_can_be_asked_for_in_a_pipe(cli: Cli, failed: list[str]) -> None:
    assert cli("list", "--format", "table").stdout.startswith("ID / TYPE  ")


@pytest.mark.parametrize("width", [80, 200])
def test_chosen_fields_fit_the_terminal(
    environment: dict[str, str], queue: Queue, width: int
) -> None:
    queue.submit("a.very.long.type." * 5, {"text": "é" * 300})

    asked = ("list", "--fields", "id,status,task_type,input")
    lines = without_colours(on_terminal(environment, *asked, width=width)).splitlines()

    assert len(lines) == 2
    assert max(map(cell_len, lines)) <= width


def test_a_list_of_ids_shows_these_tasks(cli: Cli, queue: Queue, failed: list[str]) -> None:
    nobody = "00000000-0000-0000-0000-000000000000"

    result = cli("list", failed[1], "-", nobody, input=failed[0])

    assert ids_in(result) == [failed[1], failed[0]]
    assert result.exit_code == 1
    assert nobody in result.stderr


def test_status_shows_several_tasks(cli: Cli, failed: list[str]) -> None:
    shown = cli("status", *failed).stdout
    one, two = (json.loads(cli("status", *ids, "--json").stdout) for ids in (failed[:1], failed))

    assert [part.splitlines()[0] for part in shown.split("\n\n")] == [f"id: {i}" for i in failed]
    assert one["id"] == failed[0]
    assert [task["id"] for task in two] == failed


@pytest.mark.long
def test_with_header_selects_exactly_or_is_refused(cli, queue):
    tasks = [queue.submit("mail", headers={"user": value}) for value in AWKWARD_HEADER_VALUES]

    for pairs in ([""], ["user"], ["=7"], ["user=7", "user=77"]):
        flags = [f"--with-header={pair}" for pair in pairs]
        assert cli("cancel", "--type", "mail", *flags).exit_code == 2
    for task in tasks:
        flag = f"--with-header=user={task.headers['user']}"
        assert cli("list", "--status", "pending", "--fields", "id", flag).stdout == f"{task.id}\n"
        assert cli("cancel", flag).exit_code == 0
    assert list(queue.list("pending")) == []


def test_newly_declared_filter_counts_as_a_filter() -> None:
    @frozen(kw_only=True)
    class WithPriority(Selector):
        priority: int | None = None

    assert not WithPriority().has_filters
    assert WithPriority(priority=0).has_filters
    with pytest.raises(InvalidOptions, match="not both"):
        WithPriority(task_ids=["8f3a"], priority=5)


FILTER_EXAMPLES: dict[str, Any] = {
    "statuses": [TaskStatus.FAILED],
    "task_type": "shop.pay",
    "queue_name": ["mail"],
    "since": timedelta(0),
    "until": timedelta(0),
    "worker": "web-1",
    "error": "",
    "input": "card",
    "arguments": ["order=1"],
    "with_header": ["user=7"],
    "retrying": True,
    "waiting": True,
}


NOT_IN_FILTERS = {"task_ids", "limit", "order_key"}


@pytest.mark.parametrize("name", sorted(fields_dict(Selector).keys() - NOT_IN_FILTERS))
def test_every_filter_option_is_passed_to_the_queue(name: str) -> None:
    now = FakeClock().now()

    selector = Selector(**{name: FILTER_EXAMPLES[name]})

    assert selector.has_filters
    assert selector.filters(now) != Selector().filters(now)


def test_limit_and_empty_lists_are_not_filters() -> None:
    assert not Selector(limit=5, statuses=[], arguments=[]).has_filters


def test_order_key_selects_the_tasks_of_one_key(queue, cli):
    ids = [task.id for task in queue.submit_many([("mail", None, {"order_key": "ann"})] * 40)]
    queue.submit("mail", order_key="bob")
    queue.cancel(ids[3])

    listed = cli("list", "--order-key", "ann", "--fields", "id").stdout.split()

    assert listed[0] == ids[3]
    assert sorted(listed) == sorted(ids)
    assert "list --order-key ann" in cli("status", ids[0][:8]).stderr
    assert "39 tasks cancelled" in cli("cancel", "--type", "mail", "--order-key", "ann").stdout
    assert [task.order_key for task in queue.list("pending")] == ["bob"]
