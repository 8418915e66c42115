import io
import json
import os
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from buquet import Queue, TaskStatus
from buquet.cli.commands import submit
from tests.cli.terminal import on_terminal, run_with, without_colours

Cli = Callable[..., Any]


@pytest.fixture
def write(tmp_path: Path) -> Callable[..., str]:
    """Write a file with a line for each value; return its path."""

    def write(*values: Any) -> str:
        path = tmp_path / "jobs.jsonl"
        path.write_text("".join(f"{json.dumps(value)}\n" for value in values))
        return str(path)

    return write


def test_each_line_becomes_a_task_with_its_options(
    cli: Cli, queue: Queue, write: Callable[..., str]
) -> None:
    file = write(
        {"type": "mail", "input": {"to": "ann"}, "ttl": "1h", "delay": 60, "timeout": None},
        {"type": "fax", "priority": 7, "max_retries": 0, "timeout": "1m30s", "order_key": 7},
    )

    mail, fax = (queue.get(task_id) for task_id in cli("submit-many", file).stdout.split())

    assert (mail.task_type, mail.input) == ("mail", {"to": "ann"})
    assert mail.expires_at == mail.available_at + timedelta(hours=1)
    assert mail.available_at == mail.created_at + timedelta(minutes=1)
    assert (fax.priority, fax.max_retries, fax.timeout_seconds) == (7, 0, 90)
    assert (mail.order_key, fax.order_key) == (None, "7")


def test_nothing_is_stored_if_one_line_of_a_file_is_wrong(
    cli: Cli, queue: Queue, write: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(submit, "LINES_PER_CHUNK", 2)
    good = {"type": "a"}
    file = write(good, good, good, {"type": "a", "ttl": "soon"}, {"type": "a", "color": 1})

    result = cli("submit-many", file)

    assert (result.exit_code, result.stdout) == (2, "")
    assert "line 4: ttl: 'soon' is not a duration" in result.stderr
    assert list(queue.list()) == []


def test_every_wrong_line_is_named(cli: Cli) -> None:
    lines = '{"type": "a b"}\n\n[\n{"input": 1}\n{"type": "a", "color": 1}\n"text"'

    told = cli("submit-many", "-", input=lines).stderr

    named = [number for number in range(1, 7) if f"line {number}: " in told]
    assert named == [1, 3, 4, 5, 6]
    assert len(told.splitlines()) == 1


def test_lines_with_a_key_can_be_submitted_again(
    cli: Cli, queue: Queue, write: Callable[..., str]
) -> None:
    file = write(*({"type": "a", "input": n, "key": f"k{n}"} for n in range(5)))

    first, again = (cli("submit-many", file).stdout for _ in range(2))

    assert first == again
    assert len(list(queue.list())) == 5


def test_a_key_with_another_input_is_refused_and_the_stored_task_is_named(
    cli: Cli, queue: Queue, write: Callable[..., str]
) -> None:
    cli("submit-many", write({"type": "a", "input": 1, "key": "k"}))

    result = cli("submit-many", write({"type": "a", "input": 2, "key": "k"}), "--json")

    assert (result.exit_code, json.loads(result.stdout)) == (4, [])
    assert result.stderr.startswith("buquet: Stored 0 of lines 1 to 1.")
    assert "The key 'k' belongs to task" in result.stderr


@pytest.mark.parametrize(
    ("last", "cause"),
    [
        (b"{}", "line 2,001"),
        (b'"Zo\xeb"', "UTF-8"),
        (b'{"type": "a", "depends_on": "ec81907d-1017-83b2-9b1f-1c95525d0000"}', "line 2,001"),
    ],
)
def test_a_bad_line_late_in_a_pipe_submits_nothing(environment, queue, monkeypatch, last, cause):
    reader, writer = os.pipe()
    shown, told = io.StringIO(), io.StringIO()

    def write():
        with os.fdopen(writer, "wb") as pipe:
            pipe.write(b'{"type": "a"}\n' * 2 * submit.LINES_PER_CHUNK + last)

    with os.fdopen(reader) as pipe, ThreadPoolExecutor() as pool:
        pool.submit(write)
        monkeypatch.setattr(sys, "stdin", pipe)
        code = run_with(environment, "submit-many", "-", stdout=shown, stderr=told)

    assert code == 2
    assert cause in told.getvalue()
    assert (shown.getvalue(), list(queue.list())) == ("", [])


def test_a_terminal_shows_how_many_tasks_there_are(
    environment: dict[str, str], write: Callable[..., str]
) -> None:
    shown = on_terminal(environment, "submit-many", write(*[{"type": "a"}] * 3))

    assert without_colours(shown).splitlines()[-1].endswith("3 tasks submitted.")


def test_a_file_that_is_not_there_is_named(cli: Cli) -> None:
    result = cli("submit-many", "jobs.jsonl")

    assert result.exit_code == 2
    assert "'jobs.jsonl': No such file" in result.stderr


def test_a_unique_submit_prints_the_id_of_the_task_that_is_there(cli: Cli, queue: Queue) -> None:
    first, again = (cli("submit", "-t", "a", "--unique", "k") for _ in range(2))

    assert first.stdout == again.stdout
    assert (first.stderr, again.stderr[:19]) == ("", "Nothing was stored:")


def test_expire_expires_pending_tasks(cli: Cli, queue: Queue) -> None:
    tasks = [queue.submit("a"), queue.submit("a")]

    result = cli("expire", *(task.id for task in tasks))

    assert result.exit_code == 0
    assert {queue.get(task.id).status for task in tasks} == {TaskStatus.EXPIRED}
    assert cli("expire", tasks[0].id).exit_code == 4


def test_both_commands_set_the_headers_by_which_a_list_filters(cli, queue, write):
    headers = {"user": "7", "query": "a=b,c"}
    ids = cli("submit-many", write({"type": "a", "headers": headers})).stdout.split()
    ids += cli("submit", "-t", "a", "--header", "user=7", "--header", "query=a=b,c").stdout.split()
    cli("submit-many", write({"type": "a", "headers": None}))

    assert [queue.get(each).headers for each in ids] == [headers] * 2
    assert set(cli("list", "--with-header", "user=7", "--fields", "id").stdout.split()) == set(ids)


@pytest.mark.parametrize(
    ("given", "problem"),
    [
        (["user"], "Write NAME=VALUE"),
        (["=7"], "Write NAME=VALUE"),
        (["user=7", "user=8"], "two values"),
        (["a=" + "x" * 9000, "b=" + "x" * 9000], "the limit is 16,384"),
    ],
)
def test_a_wrong_header_of_submit_is_refused(cli, queue, given, problem):
    result = cli("submit", "-t", "a", *(f"--header={each}" for each in given))

    assert (result.exit_code, list(queue.list())) == (2, [])
    assert problem in result.stderr


@pytest.mark.parametrize("headers", [{"user": 7}, "user=7", [], {"a": "x" * 16384}])
def test_wrong_headers_of_a_line_are_refused_with_the_file(cli, queue, write, monkeypatch, headers):
    monkeypatch.setattr(submit, "LINES_PER_CHUNK", 1)

    result = cli("submit-many", write({"type": "a"}, {"type": "a", "headers": headers}))

    assert (result.exit_code, list(queue.list())) == (2, [])
    assert "line 2: headers" in result.stderr
