"""A report keeps little in memory, and its cost is known beforehand."""

import gc
from collections import Counter
from datetime import timedelta
from typing import Any

import pytest
from attrs import evolve

from buquet import Queue, Task, TaskStatus
from buquet.client.query.report import MAX_CAUSES, Durations, report_on
from buquet.testing import FakeClock, FaultyStore
from tests.support.large_queue import LargeQueue

NOW = FakeClock().now()
FAILED = Task(
    id="a",
    task_type="mail",
    status=TaskStatus.FAILED,
    created_at=NOW,
    available_at=NOW,
    updated_at=NOW,
)


@pytest.fixture(scope="module")
def large() -> LargeQueue:
    return LargeQueue.of(NOW, completed=1500, failed=200, ready=200)


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        ("KeyError: 'secret' (mail.py:12)", ("KeyError", "mail.py:12")),
        ("Stop (my tasks.py:3)", ("Stop", "my tasks.py:3")),
        ("OSError: a: b (c)\nd (e) (mail.py:7)", ("OSError", "mail.py:7")),
        ("ValueError: no place", ("ValueError", "")),
        ("worker lost: web-1 stopped responding and its lease expired.", ("worker lost", "")),
        ("It was rescheduled more than 3 times.", ("other", "")),
        (None, ("other", "")),
    ],
)
def test_failures_are_grouped_without_their_messages(error: str | None, cause: Any) -> None:
    assert report_on([evolve(FAILED, last_error=error)], NOW)["mail"].failures == {cause: 1}


def test_kinds_of_failure_beyond_the_limit_are_still_counted() -> None:
    tasks = [evolve(FAILED, last_error=f"Error{n % 150}: x (a.py:1)") for n in range(300)]

    failures = report_on(tasks, NOW)["mail"].failures

    assert (len(failures), failures.total()) == (MAX_CAUSES + 1, 300)
    assert (failures["Error0", "a.py:1"], failures["other", ""]) == (2, 100)


def test_many_durations_take_few_counters() -> None:
    durations = Durations()
    for number in range(1, 20_001):
        durations.add(timedelta(milliseconds=5 * number))

    assert len(durations._counts) <= 3 * 900  # for each power of ten
    assert str(durations) == "p50 50s, p95 1m 35s"


@pytest.mark.long
def test_a_report_holds_only_the_batches_that_it_is_reading(large: LargeQueue) -> None:
    def live_tasks() -> int:
        return sum(type(each) is Task for each in gc.get_objects())

    gc.collect()  # Otherwise, freeing the tasks of earlier tests would hide those held here.
    before, held = live_tasks(), []
    tasks = enumerate(Queue(large.in_memory()).list())
    watched = (task for n, task in tasks if n != 1800 or not held.append(live_tasks() - before))

    assert sum(each.tasks.total() for each in report_on(watched, NOW).values()) == 1900
    assert held[0] < 100


@pytest.mark.long
@pytest.mark.parametrize(
    "filters",
    [{}, {"since": NOW - timedelta(hours=8)}, {"status": "failed"}, {"status": "pending"}],
    ids=str,
)
def test_the_estimate_is_near_what_the_list_takes(large: LargeQueue, filters: Any) -> None:
    store, rounds = FaultyStore(large.in_memory()), []
    inspector = Queue(store).inspector
    wanted = inspector.select(filters)

    batches, requests = inspector.estimate_list(wanted)
    assert [call.op for call in store.calls] in (["list"], ["list", "list"])
    store.calls.clear()
    list(inspector.tasks(wanted, advance=rounds.append))

    made = Counter(call.op for call in store.calls)
    assert batches == pytest.approx(sum(rounds), rel=0.1)
    assert requests["get"] == pytest.approx(made["get"], rel=0.1)
    assert requests["list"] == pytest.approx(made["list"], abs=1)


INSTALLED = "/venv/lib/python3.12/site-packages"


@pytest.mark.parametrize(
    "paths",
    [
        ["/app/tasks.py", "/app/own.py", f"{INSTALLED}/django/query.py"],
        ["/app/own.py", "<string>", "/usr/lib64/python3.13/json/decoder.py"],
        [r"C:\app\own.py", r"C:\Python\Lib\ssl.py", r"C:\venv\Lib\site-packages\six.py"],
        [f"{INSTALLED}/{name}.py" for name in ("tenacity/retry", "mail/own", "django/query")],
        [f"{INSTALLED}/{name}.py" for name in ("shop/tasks", "shop/own", "django/query")],
    ],
)
def test_failure_location_is_innermost_application_frame(paths: list[str]) -> None:
    cause = '  File "/app/cause.py", line 1, in f\nKeyError\n\nDuring handling:\n\n'
    frames = "".join(f'  File "{path}", line 7, in f\n    f()\n' for path in paths)
    task = evolve(FAILED, last_error="Oops (query.py:7)", last_traceback=f"{cause}{frames}Oops")

    assert report_on([task], NOW)["mail"].failures == {("Oops", "own.py:7"): 1}
