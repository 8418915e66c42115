"""`buquet report`, and the filter `--arg`."""

import json
import math
import shlex
from collections import Counter, defaultdict
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from hypothesis import strategies as st

from buquet import PermanentError, Queue, Worker, connect
from buquet.store import MemoryStore
from buquet.testing import FakeClock, FaultyStore
from tests.cli.terminal import on_terminal, without_colours
from tests.fuzz.effort import for_examples
from tests.support.commands import run_on
from tests.support.large_queue import LargeQueue
from tests.support.workers import write_heartbeat

ERRORS = {"refuse": PermanentError, "break": ValueError}

PLANS = st.lists(
    st.fixed_dictionaries(
        {
            "type": st.sampled_from(["mail", "shop.bill"]),
            "does": st.sampled_from(["return", "return", *ERRORS]),
            "takes": st.integers(0, 200_000).map(lambda ms: ms / 1000),
            "ttl": st.sampled_from([None, 0.5, 100, 9000]),
            "retries": st.integers(0, 1),
            "depends": st.booleans(),
            "then": st.sampled_from(["", "", "drain", "drain", "cancel", "archive"]),
            "pause": st.integers(0, 5000).map(lambda ms: ms / 1000),
        }
    ),
    min_size=4,
    max_size=25,
)
FILTERS = st.sampled_from(
    [
        *([], [], [], ["--type", "shop.*"], ["--since", "3m"], ["--arg", "does=break"]),
        *(["--status", "failed", "--status", "expired"], ["--retrying"], ["--until", "1m"]),
    ]
)


def play(queue: Queue, clock: FakeClock, plans: list[dict[str, Any]]) -> None:
    def handle(input: dict[str, Any]) -> None:
        clock.advance(input["takes"])
        if input["does"] in ERRORS:
            raise ERRORS[input["does"]](f"a secret: ({input['takes']})")

    worker, last = Worker(queue, check=False), None
    for name in ("mail", "shop.bill"):
        worker.task(name)(handle)
    for plan in plans:
        needs = [last] if last and plan["depends"] else []
        options = {"ttl_seconds": plan["ttl"], "max_retries": plan["retries"], "depends_on": needs}
        last = queue.submit(plan["type"], plan, **options).id
        if plan["then"] == "cancel":
            queue.cancel_many([last])
        clock.advance(plan["pause"])
        if plan["then"] in ("drain", "archive"):
            worker.drain()
        if plan["then"] == "archive":
            queue.archive_many([last])


def count_by_hand(rows: list[dict[str, Any]], now: datetime) -> dict[str, Counter[Any]]:
    found: dict[str, Counter[Any]] = defaultdict(Counter)
    spans = defaultdict(list)
    for row in rows:
        at = {
            key: datetime.fromisoformat(it) for key, it in row.items() if key[-3:] == "_at" and it
        }
        sums = found[row["name"]]
        status = [each["status"] for each in row["history"] if each["status"] != "archived"][-1]
        sums[status] += 1
        if "expires_at" in at and status in ("completed", "failed"):
            sums["met"] += at["started_at"] < at["expires_at"]
        elif "expires_at" in at and status != "cancelled":
            sums["missed"] += status == "expired" or at["expires_at"] <= now
        if status == "expired":
            reason = row["expiry_reason"] or "unknown"
            sums["dependency expired" if reason.startswith("dependency") else reason] += 1
        if status in ("failed", "expired") and row["last_error"]:
            error = row["last_error"]
            sums[error.split(":")[0], error.split("(")[-1][:-1]] += 1
        if {"ended_at", "started_at"} <= at.keys() and at["started_at"] >= at["available_at"]:
            spans[row["name"], "waited"].append(at["started_at"] - at["available_at"])
            spans[row["name"], "ran"].append(at["ended_at"] - at["started_at"])
    for (name, kind), each in spans.items():
        for percent in (50, 95):
            span = sorted(each)[math.ceil(len(each) * percent / 100) - 1]
            found[name][f"{kind} p{percent}"] = span.total_seconds()
    return {name: +sums for name, sums in found.items()}


def flattened(report: dict[str, Any]) -> Counter[Any]:
    sums = Counter(report["tasks"] | report["deadlines"])
    sums.update({each["reason"]: each["count"] for each in report["expiries"]})
    sums.update({(each["error"], each["place"]): each["count"] for each in report["failures"]})
    for kind in ("waited", "ran"):
        sums.update({f"{kind} {key}": it or 0 for key, it in report[f"{kind}_seconds"].items()})
    return +sums


@pytest.mark.long
@for_examples(60, plans=PLANS, filters=FILTERS, on_sqlite=st.booleans())
def test_a_report_agrees_with_a_count_over_the_list(
    plans: list[dict[str, Any]], filters: list[str], on_sqlite: bool
) -> None:
    clock = FakeClock()
    times = "available_at,started_at,ended_at,expires_at"
    fields = f"name,history,last_error,expiry_reason,{times}"
    with (
        TemporaryDirectory() as folder,
        connect(path=Path(folder, "queue.db"), clock=clock)
        if on_sqlite
        else Queue(FaultyStore(MemoryStore(clock))) as queue,
    ):
        play(queue, clock, plans)
        rows = run_on(queue, "list", "--all", "--json", "--fields", fields, *filters).stdout
        reports = json.loads(run_on(queue, "report", "--json", *filters).stdout)

    expected = count_by_hand(json.loads(rows), clock.now())
    assert list(reports) == sorted(expected)
    for name, report in reports.items():
        found = flattened(report)
        assert found.keys() == expected[name].keys()
        for key, value in expected[name].items():
            assert found[key] == pytest.approx(value, rel=0.0051, abs=0.0006), key


@pytest.fixture
def week(url: str) -> None:
    clock = FakeClock()
    with connect(url, clock=clock) as queue:
        plan = {"type": "shop.bill", "does": "return", "takes": 2.5, "ttl": 100, "retries": 0}
        plan |= {"depends": False, "then": "drain", "pause": 0.25}
        others = [{"does": "refuse"}, {"ttl": 0}, {"then": "cancel"}, {"type": "mail", "ttl": None}]
        play(queue, clock, [plan, *(plan | each for each in others)])


@pytest.mark.usefixtures("week")
def test_a_terminal_gets_a_paragraph_for_each_type(environment: dict[str, str]) -> None:
    def shown(width: int) -> list[str]:
        text = without_colours(on_terminal(environment, "report", "-q", width=width))
        return text.strip().splitlines()

    *lines, failure, _, heading, total = shown(80)

    assert lines == [
        "mail",
        "  tasks      1 completed",
        "  waited     p50 250ms, p95 250ms",
        "  ran        p50 2.5s, p95 2.5s",
        "",
        "shop.bill",
        "  tasks      1 completed, 1 failed, 1 expired, 1 cancelled",
        "  waited     p50 250ms, p95 250ms",
        "  ran        p50 2.5s, p95 2.5s",
        "  deadlines  2 of 3 met (66.6%)",
        "  expired    1 submitted too late",
    ]
    assert failure.startswith("  failed     1 PermanentError (test_report.py:")
    assert heading == "All types"
    assert total == "  total      5 tasks: 2 completed, 1 failed, 1 expired, 1 cancelled"
    assert max(map(len, shown(40))) <= 40


@pytest.mark.long
@pytest.mark.usefixtures("week")
def test_a_pipe_gets_the_type_on_each_line(cli: Callable[..., Any], queue: Queue) -> None:
    lines = cli("report").stdout.splitlines()
    assert "shop.bill\tdeadlines\t2 of 3 met (66.6%)" in lines
    assert {line.split()[0] for line in lines} == {"mail", "shop.bill"}
    assert "secret" not in cli("report").stdout + cli("report", "--json").stdout
    cancelled = next(queue.list("cancelled")).id
    assert cli("report", cancelled).stdout == "shop.bill\ttasks\t1 cancelled\n"
    assert cli("report", "--limit", "1").stdout.count("\ttasks\t1 ") == 1
    nothing = cli("report", "--error", "other", "--json")
    assert (nothing.stdout, nothing.stderr) == ("{}\n", "No tasks match.\n")
    assert cli("report", "7d").exit_code == 2


@pytest.mark.long
def test_a_long_read_of_a_bucket_says_its_cost_first(monkeypatch: pytest.MonkeyPatch) -> None:
    store = FaultyStore(LargeQueue.of(FakeClock().now(), ready=600).in_memory())
    notes = []
    monkeypatch.setattr(
        "buquet.cli.output.show.note",
        lambda line: notes.append((line, {call.op for call in store.calls})),
    )

    run_on(Queue(store), "report", "--status", "failed", "--json")
    assert [line for line, _ in notes] == ["No tasks match."]
    run_on(Queue(store), "report")

    assert notes[1:] == [("Reading about 600 batches: 1,201 requests, $0.001 on AWS.", {"list"})]


@pytest.mark.usefixtures("week")
def test_progress_is_shown_even_if_nothing_matches(environment: dict[str, str]) -> None:
    assert "5/?" in without_colours(on_terminal(environment, "report", "--error", "x!"))


@pytest.mark.parametrize(("count", "is_noted"), [(10, False), (11, True)])
def test_a_report_says_that_it_lacks_the_older_tasks_of_a_key(cli, queue, count, is_noted):
    queue.submit_many([("sync", None)] * 20)
    for _ in range(count):
        queue.cancel(queue.submit("sync", unique=True).id)

    assert ("last 10 tasks of each unique key" in cli("report").stderr) == is_noted


def test_arg_selects_by_exact_value(cli: Callable[..., Any], queue: Queue) -> None:
    orders = (1234, 12345, "1234", "a=b,c")
    ids = [queue.submit("ship", {"order": each, "to": "ann"}).id for each in orders]

    def found(*arguments: str) -> list[str]:
        options = (f"--arg={each}" for each in arguments)
        return cli("list", "--fields", "id", *options).stdout.split()

    assert found("order=1234") == found("to=ann", "order=1234") == ids[:1]
    assert found('order="1234"') == [ids[2]]
    assert found("order=a=b,c") == [ids[3]]
    assert "1 task cancelled" in cli("cancel", "--type", "ship", "--arg", "order=1234").stdout
    assert [task.id for task in queue.list("cancelled")] == ids[:1]


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--arg", "1234"], "Write NAME=VALUE"),
        (["--arg", ""], "Write NAME=VALUE"),
        (["--arg", "=1"], "Write NAME=VALUE"),
        (["--arg", "a=1", "--arg", "a=2"], "given twice"),
        (["--arg", "a=1", "--input", "b"], "not both"),
        (["--arg", "a=1", "8f3a"], "Pass ids or filters"),
    ],
)
def test_a_wrong_arg_is_refused(cli: Callable[..., Any], arguments: list[str], words: str) -> None:
    done = cli("cancel", *arguments)

    assert (done.exit_code, words in done.stderr) == (2, True)


@pytest.mark.parametrize(
    "typed",
    [
        *("--arg=order=1234", "--arg=price=12.50", "--arg=flag=True", '--arg=size="7"'),
        *("--arg=tags=['a', None]", "--type=index", "--type=tasks.ind*"),
    ],
)
def test_suggested_filter_finds_the_task(cli, queue, typed):
    input = {"order": "1234", "price": "12.50", "flag": True, "size": 7}
    task = queue.submit("sync.tasks.index", input | {"tags": ["a", None]})

    for command in ("list", "report", "cancel"):
        hint = cli(command, typed).stderr.partition("try: ")[2].splitlines()[0]
        found = cli("list", "--fields", "id", *shlex.split(hint))
        assert (found.stdout.split(), found.stderr) == ([task.id], "")


def test_type_suggestion_uses_types_of_live_workers(cli, queue):
    write_heartbeat(queue, task_types=("sync.index",), queue_by_type={"sync.index": "default"})

    assert cli("list", "--type=index").stderr.endswith("try: --type sync.index\n")
    assert cli("list", "--type=sync.index", "--arg=to=ann").stderr == "No tasks match.\n"


def test_two_bugs_that_keep_failing_in_a_library_are_two_rows():
    worker = Worker(Queue(MemoryStore(FakeClock())))

    @worker.task("parse")
    def parse(number):
        if number < 3:
            json.loads("a")
        json.loads("b")

    worker.queue.submit_many([("parse", number) for number in range(5)])
    worker.drain()

    tasks, retries, *errors = run_on(worker.queue, "report").stdout.splitlines()
    assert (tasks, retries) == ("parse\ttasks\t5 pending", "parse\tretries\t5 for 5 tasks")
    assert [line.partition(":")[0] for line in errors] == [
        f"parse\tretrying\t{count} JSONDecodeError (test_report.py" for count in (3, 2)
    ]
