"""Refused forms in a real browser, wherever the dashboard's pages are."""

from collections.abc import Callable
from datetime import datetime, timedelta

from buquet import Queue
from buquet.core.model import Batch, changed
from buquet.core.transitions import Facts
from tests.support.chromium import Chromium

ERROR_OF_FIELD = """
    const field = document.querySelector("[aria-invalid]");
    const error = document.getElementById(field.getAttribute("aria-describedby"));
    return [field.labels[0].textContent, field.value, error.checkVisibility() && error.innerText];
"""

CUT_PLACEHOLDERS = """
    const canvas = document.createElement("canvas").getContext("2d");
    return [...document.querySelectorAll(".buquet [placeholder]")].filter((field) => {
        const { font, paddingLeft, paddingRight } = getComputedStyle(field);
        canvas.font = font;
        const room = field.clientWidth - parseFloat(paddingLeft) - parseFloat(paddingRight);
        return canvas.measureText(field.placeholder).width > room;
    }).map((field) => field.placeholder);
"""


def _assert_refused(window: Chromium, label: str, typed: str, text: str) -> None:
    *field, error = window.run(ERROR_OF_FIELD)
    assert field == [label, typed], field
    assert text in error, error
    assert "`" not in error
    window.complaints()  # the browser logs the status of a refusal
    faults = window.faults()
    assert faults == [], faults


def check_refused_fields(window: Chromium, queue: Queue, tasks_url: str) -> None:
    """Mistype fields, and replay tasks that are past their deadlines."""
    for label, typed, text in (
        ("Id", "nonsense", "is not the id of a task"),
        ("Id", "ffffffff", "There is no task"),
        ("Changed since", "soon", "neither a time nor a duration"),
        ("Header", "user", "is not a header"),
    ):
        window.open(tasks_url)
        cut_off = window.run(CUT_PLACEHOLDERS)
        assert cut_off == [], cut_off
        window.type(label, typed)
        window.click("Show")
        _assert_refused(window, label, typed, text)
    _check_overdue_replays(window, queue, tasks_url)


def _check_overdue_replays(window: Chromium, queue: Queue, tasks_url: str) -> None:
    ids = [queue.cancel(queue.submit("late", ttl=3600).id).id for _ in range(5)]
    _move_deadlines(queue, ids[:3], queue.now() - timedelta(seconds=1))

    window.open(f"{tasks_url}/{ids[0]}")
    window.click("Replay")
    _assert_refused(window, "New deadline", "", "past its deadline")
    window.type("New deadline", "1x")
    window.click("Replay")
    _assert_refused(window, "New deadline", "1x", "is not a duration")
    window.run("document.querySelector('[name=ttl]').value = '1h'")
    window.click("Replay")
    assert queue.get(ids[0]).status == "pending"

    window.open(f"{tasks_url}?type=late&status=cancelled")
    window.click("Replay")
    assert "No tasks are selected" in window.text
    window.click("all that match the filters")
    window.click("Replay")
    assert "Replay 2 tasks?" in window.text
    window.click("Replay 4 tasks with a new deadline")
    _assert_refused(window, "New deadline", "", "2 tasks are past their deadlines")
    window.click("Replay 2 tasks")
    assert "2 tasks replayed Back" in window.text

    window.open(f"{tasks_url}/{ids[0]}")
    queue.change_many("expire", [ids[0]])
    window.click("Cancel")
    assert "so it cannot be cancelled" in window.text
    assert "Status expired" in window.text
    queue.cancel_many(task_type="late")
    queue.archive_many(task_type="late")
    window.complaints()


def _move_deadlines(queue: Queue, ids: list[str], deadline: datetime) -> None:
    def edit(batch: Batch, facts: Facts) -> Batch:
        return changed(batch, tasks=(changed(batch.tasks[0], expires_at=deadline),))

    for task_id in ids:
        queue.ledger.change(task_id, edit)


def check_ended_login(
    window: Chromium, queue: Queue, tasks_url: str, log_in_again: Callable[[], None]
) -> None:
    """Press buttons after the login has ended."""
    task = queue.submit("unlucky", delay=3600)
    home = tasks_url.removesuffix("/tasks")
    for url, button in (
        (home, "Pause all"),
        (f"{tasks_url}/{task.id}", "Cancel"),
        (f"{home}/change?which=all&do=cancel&type=unlucky", "Cancel 1 task"),
    ):
        window.open(url)
        window.forget()
        window.click(button)
        assert "Your login had ended, so nothing was changed." in window.text
        log_in_again()
        assert button in window.text
        assert (queue.get(task.id).status, queue.paused()) == ("pending", {})
    window.click("Cancel 1 task")
    assert "1 task cancelled" in window.text
    queue.archive(task.id)
    window.complaints()
