"""The list of tasks: filters, pages, and changes of many."""

import re
from datetime import timedelta
from urllib.parse import urljoin

import pytest

from buquet import Queue
from buquet.dashboard import Dashboard, changes, tasks
from buquet.dashboard.tasks import TASKS_PER_PAGE
from buquet.testing import FakeClock
from tests.dashboard.browser import TOKEN, Answer, Browser, fields
from tests.dashboard.failures import fail_tasks
from tests.support.workers import claim_task


def shown(page: Answer) -> list[str]:
    """The ids of the tasks in a list."""
    return [each["value"] for each in page.elements("input") if each.get("name") == "id"]


def test_tasks_are_found_by_each_filter(browser: Browser, queue: Queue, clock: FakeClock) -> None:
    first, second = fail_tasks(queue, "ann", "bob")
    clock.advance(hours=1)
    pay = queue.submit("shop.pay").id

    def found(query: str) -> set[str]:
        return set(shown(browser.open(f"/queue/tasks?{query}")))

    assert found("") == {first, second, pay}
    assert found("status=failed") == {first, second}
    assert found("type=shop.*") == {pay}
    assert found("error=BOB") == {second}
    assert found("input=ANN") == {first}
    assert found("since=10m") == {pay}
    assert found("until=10m") == {first, second}
    assert found("until=2026-01-01T12:30:00Z&status=failed") == {first, second}
    assert found("worker=nobody") == set()


def test_list_shows_the_label_header_and_no_other(browser: Browser, queue: Queue) -> None:
    queue.submit("export", headers={"label": "Orders of 2026", "user": "ann"})

    text = browser.open("/queue/tasks").text

    assert "Orders of 2026" in text
    assert "ann" not in text.split()


def test_long_label_is_shortened(browser: Browser, queue: Queue) -> None:
    queue.submit("export", headers={"label": "x" * 500})

    assert re.findall(r"xx+…?", browser.open("/queue/tasks").html) == ["x" * 79 + "…"]


def test_invalid_filter_shows_an_inline_error(browser: Browser) -> None:
    page = browser.open("/queue/tasks?since=yesterday&type=mail")

    assert page.status == 400
    assert "'yesterday' is neither a time nor a duration" in page.text
    assert {"yesterday", "mail"} <= {each.get("value") for each in page.elements("input")}


def test_another_status_keeps_the_other_filters(browser: Browser, queue: Queue) -> None:
    fail_tasks(queue, "ann", "bob")
    queue.submit("mail", "ann")

    page = browser.open("/queue/tasks?input=ann&sort=Attempt&page=2")
    (failed,) = [each["href"] for each in page.elements("a") if "status=failed" in each["href"]]

    assert [queue.get(each).input for each in shown(browser.open(failed))] == ["ann"]
    assert "sort=Attempt" in failed
    assert "page=" not in failed


def test_tasks_are_sorted_by_a_column_over_all_pages(
    browser: Browser, queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tasks, "TASKS_PER_PAGE", 2)
    hours = {
        queue.submit("mail", ttl=timedelta(hours=hours) if hours else None).id: hours
        for hours in (3, None, 1, 4, 2)
    }

    def pages(sort: str) -> list[int | None]:
        urls = (f"/queue/tasks?sort={sort}&page={number}" for number in (1, 2, 3))
        return [hours[each] for url in urls for each in shown(browser.open(url))]

    assert pages("Deadline") == [1, 2, 3, 4, None]
    assert pages("-Deadline") == [4, 3, 2, 1, None]
    assert pages("nonsense") == pages("-Changed")


def test_unstarted_tasks_sort_as_having_fewest_attempts(browser: Browser, queue: Queue) -> None:
    (failed,) = fail_tasks(queue, 1)
    waits = queue.submit("mail").id

    assert shown(browser.open("/queue/tasks?sort=Attempt")) == [waits, failed]
    assert shown(browser.open("/queue/tasks?sort=-Attempt")) == [failed, waits]


def test_of_many_tasks_only_the_latest_are_sorted_and_it_says_so(
    browser: Browser, queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tasks, "MAX_TASKS_SORTED", 3)
    queue.submit_many([("mail", n) for n in range(4)])

    page = browser.open("/queue/tasks?sort=Type")

    assert len(shown(page)) == 3
    assert "most recently changed tasks are sorted" in page.text


def test_the_pages_of_a_list_have_each_task_once(browser: Browser, queue: Queue) -> None:
    tasks = queue.submit_many([("mail", n) for n in range(2 * TASKS_PER_PAGE + 1)])

    url, found, pages = "/queue/tasks?type=mail", [], 0
    while url:
        page = browser.open(url)
        found += shown(page)
        pages += 1
        older = re.search(r'href="([^"]+)">Older', page.html)
        url = urljoin(url, older[1].replace("&amp;", "&")) if older else ""

    assert pages == 3
    assert sorted(found) == sorted(task.id for task in tasks)


def test_selected_tasks_are_changed_after_a_confirmation(browser: Browser, queue: Queue) -> None:
    first, second, third = (queue.submit("mail").id for _ in range(3))

    asked = browser.open(f"/queue/change?id={first}&id={second}&which=selected&do=cancel")
    assert "Cancel 2 tasks?" in asked.text
    assert queue.get(first).status == "pending"

    done = browser.post("/queue/change", fields(asked))
    assert "2 tasks cancelled" in done.text
    assert [queue.get(each).status for each in (first, second, third)] == [
        "cancelled",
        "cancelled",
        "pending",
    ]


def test_all_matching_tasks_are_changed_after_confirmation(browser: Browser, queue: Queue) -> None:
    first, second, other = fail_tasks(queue, "ann at a", "bob at a", "eve at b")

    asked = browser.open("/queue/change?which=all&error=at a&do=replay")
    assert "Replay 2 tasks? Tasks run again, under the same ids." in asked.text
    assert {queue.get(each).status for each in (first, second)} == {"failed"}

    browser.post("/queue/change", [*fields(asked), ("ttl", "1h")])
    assert [queue.get(each).status for each in (first, second, other)] == [
        "pending",
        "pending",
        "failed",
    ]
    assert queue.get(first).expires_at == queue.now() + timedelta(hours=1)


def test_old_confirmation_skips_tasks_that_match_only_later(
    browser: Browser, queue: Queue, clock: FakeClock
) -> None:
    old = queue.submit("mail").id
    clock.advance(minutes=30)
    young = queue.submit("mail").id

    asked = browser.open("/queue/change?which=all&until=10m&do=cancel")
    clock.advance(hours=1)
    browser.post("/queue/change", fields(asked))

    assert [queue.get(each).status for each in (old, young)] == ["cancelled", "pending"]


def test_confirmation_skips_tasks_submitted_or_no_longer_matching(
    browser: Browser, queue: Queue, clock: FakeClock
) -> None:
    seen, runs = (queue.submit("mail").id for _ in range(2))
    asked = browser.open("/queue/change?which=all&do=expire&type=mail&status=pending")
    clock.advance(minutes=1)
    later = queue.submit("mail").id
    claim_task(queue, runs)

    text = browser.post("/queue/change", fields(asked)).text
    assert "1 task expired" in text
    assert f"{runs}' is running, so it cannot be changed. It no longer matches your filters" in text
    assert [queue.get(each).status for each in (seen, later, runs)] == [
        "expired",
        "pending",
        "running",
    ]


@pytest.mark.parametrize("most_counted", [2, 1000])
def test_tasks_that_changed_during_the_confirmation_are_cancelled_if_they_still_match(
    browser, queue, clock, monkeypatch, most_counted
):
    monkeypatch.setattr(changes, "MAX_TASKS_COUNTED", most_counted)
    ids = []
    for _ in range(3):
        ids.append(queue.submit("mail", delay=3600).id)
        clock.advance(1)
    asked = browser.open("/queue/change?which=all&do=cancel")
    clock.advance(minutes=1)
    queue.run_now(ids[-1])

    assert "3 tasks cancelled" in browser.post("/queue/change", fields(asked)).text


@pytest.mark.parametrize("action", ["resubmit", "replay"])
@pytest.mark.parametrize("which", ["all", "selected"])
def test_reloading_a_result_page_changes_nothing(browser, queue, action, which):
    [task_id] = fail_tasks(queue, 1)
    form = fields(browser.open(f"/queue/change?which={which}&do={action}&id={task_id}"))
    browser.post("/queue/change", form)
    queue.cancel_many(status="pending")

    text = browser.post("/queue/change", form).text

    assert "since you were asked to confirm" in text
    assert not list(queue.list("pending"))


def test_only_changes_that_can_be_made_are_offered(browser: Browser, queue: Queue) -> None:
    fail_tasks(queue, 1)

    def offered(url: str) -> set[str]:
        return {each["value"] for each in browser.open(url).elements("button") if "value" in each}

    assert offered("/queue/tasks?status=failed") == {"replay", "resubmit", "archive"}
    assert offered("/queue/tasks") == {
        "cancel",
        "expire",
        "run_now",
        "replay",
        "resubmit",
        "archive",
    }
    nothing = browser.open("/queue/change?which=all&do=cancel")
    assert "No tasks to cancel" in nothing.text
    assert not nothing.elements("button")


def test_a_task_is_found_by_its_id(browser: Browser, queue: Queue) -> None:
    task = queue.submit("mail")

    assert browser.open(f"/queue/tasks?task=+{task.id}").url == f"/queue/tasks/{task.id}"
    assert browser.open("/queue/tasks?task=nothing").status == 404


def test_long_bulk_change_offers_a_continue_button(
    browser: Browser, queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "TASKS_PER_CHUNK", 2)
    monkeypatch.setattr(changes, "MAX_BULK_CHANGE_SECONDS", 0.0)
    fail_tasks(queue, 1, 2, 3)
    form = [("which", "all"), ("do", "resubmit")]

    first = browser.post("/queue/change", form)
    assert "2 tasks resubmitted" in first.text
    second = browser.post("/queue/change", fields(first))

    assert "1 task resubmitted" in second.text
    assert "Continue" not in second.text
    assert sorted(task.input for task in queue.list(status="pending")) == [1, 2, 3]
    assert "0 tasks resubmitted" in browser.post("/queue/change", form).text


def test_bulk_change_lists_tasks_it_could_not_change(browser: Browser, queue: Queue) -> None:
    failed, waits, runs = *fail_tasks(queue, 1), queue.submit("mail").id, queue.submit("mail").id
    claim_task(queue, runs)
    form = [("id", failed), ("id", waits), ("id", runs), ("do", "cancel")]

    text = browser.post("/queue/change", form).text

    assert "2 tasks cancelled" in text
    assert "1 task still running, and asked to stop" in text
    assert "1 task not cancelled" in text
    assert failed in text


@pytest.mark.parametrize(
    ("form", "text"),
    [
        ([("do", "cancel")], "No tasks are selected"),
        ([("do", "explode"), ("id", "1")], "Unknown action 'explode'"),
        ([("do", "replay"), ("id", "1"), ("ttl", "soon")], "'soon' is not a duration"),
        ([("do", "cancel"), ("which", "all"), ("status", "odd")], "Unknown status 'odd'"),
    ],
)
def test_invalid_form_shows_an_error(
    browser: Browser, form: list[tuple[str, str]], text: str
) -> None:
    page = browser.post("/queue/change", form)

    assert page.status == 400
    assert text in page.text


def test_a_change_that_a_task_does_not_allow_is_explained(browser: Browser, queue: Queue) -> None:
    (failed,) = fail_tasks(queue, 1)

    page = browser.post("/queue/change", [("id", failed), ("do", "cancel")])

    assert page.status == 409
    assert failed in page.text


def test_types_are_paused_and_resumed(browser: Browser, queue: Queue) -> None:
    queue.submit("mail")

    browser.post("/queue", [("do", "pause"), ("type", "mail")])
    assert set(queue.paused()) == {"mail"}
    assert "Resume" in browser.open("/queue").text

    browser.post("/queue", [("do", "pause")])
    assert "Everything is paused" in browser.open("/queue").text
    browser.post("/queue", [("do", "resume")])
    assert not queue.paused()


@pytest.mark.parametrize(
    ("scope", "field", "told"),
    [
        ({"task_type": "mail"}, [("type", "mail")], "resumes in 5m"),
        ({"queue_name": "bulk"}, [("queue", "bulk")], "resumes in 5m"),
        ({}, [], "Everything is paused until"),
    ],
)
def test_timed_pause_shows_its_end_and_can_be_made_indefinite(browser, queue, scope, field, told):
    queue.pause(**scope, duration=300)
    page = " ".join(browser.open("/queue").text.split())
    assert told in page
    assert "Keep paused" in page

    browser.post("/queue", [("do", "pause"), *field])

    page = " ".join(browser.open("/queue").text.split())
    assert told not in page
    assert "Keep paused" not in page
    assert [pause.until for pause in queue.paused().values()] == [None]


def test_a_form_that_was_cut_off_pauses_nothing(browser: Browser, queue: Queue) -> None:
    assert browser.post("/queue").status == 400
    assert browser.post("/queue", [("do", "paus")]).status == 400
    assert not queue.paused()


def test_a_pause_is_seen_at_once_though_another_process_shows_the_page(
    browser: Browser, queue: Queue, clock: FakeClock
) -> None:
    queue.submit("mail")
    other = Browser(Dashboard(queue, token=TOKEN), browser.cookies)
    assert "Pause mail" in other.open("/queue").html
    clock.advance(seconds=1)

    answer = browser.post("/queue", [("do", "pause"), ("type", "mail")])

    assert "Resume mail" in other.open(answer.headers["Location"]).html


def test_schedules_are_disabled_enabled_and_run(browser: Browser, queue: Queue) -> None:
    queue.schedules.save("nightly", "report", cron="0 3 * * *")

    def press(do: str) -> Answer:
        return browser.post("/queue/schedules", [("name", "nightly"), ("do", do)])

    press("disable")
    assert "disabled" in browser.open("/queue/schedules").text
    press("enable")
    assert "in 15h" in browser.open("/queue/schedules").text
    task_id = press("trigger").headers["Location"].rpartition("/")[2]
    assert queue.get(task_id).task_type == "report"


def test_several_queues_are_shown_side_by_side(queue: Queue) -> None:
    queue.submit("mail")
    queue.pause("sms")
    browser = Browser(Dashboard({"mail": queue, "shop": queue}, token=TOKEN))

    page = browser.open(f"/?token={TOKEN}")

    links = [each["href"] for each in page.elements("a")]
    assert {"/mail", "/shop"} <= set(links)
    assert "shop Paused: sms." in page.text
    assert "Queues shop Overview" in browser.open("/shop").text


@pytest.mark.parametrize("action", ["resubmit", "replay"])
@pytest.mark.parametrize("which", ["all", "selected"])
def test_continue_keeps_the_deadline_and_does_the_rest(browser, queue, monkeypatch, action, which):
    monkeypatch.setattr(changes, "TASKS_PER_CHUNK", 2)
    monkeypatch.setattr(changes, "MAX_BULK_CHANGE_SECONDS", 0.0)
    ids = [("id", each) for each in fail_tasks(queue, 1, 2, 3)]

    first = browser.post("/queue/change", [("which", which), ("do", action), ("ttl", "1h"), *ids])
    browser.post("/queue/change", fields(first))

    assert sorted(task.input for task in queue.list("pending") if task.expires_at) == [1, 2, 3]


def test_last_run_stays_when_a_schedule_changes(browser, queue, clock):
    queue.schedules.save("tick", "report", every=60)
    clock.advance(70)
    run = queue.inspector.last_run(queue.schedules.get("tick"), queue.now())

    for change in (queue.schedules.disable, queue.schedules.enable):
        change("tick")
        assert run.id in browser.open("/queue/schedules").html
    queue.schedules.save("tick", "report", cron="0 3 * * *")
    assert run.id in browser.open("/queue/schedules").html


@pytest.mark.parametrize(
    ("path", "form", "shown"),
    [
        ("schedules", [("name", "gone"), ("do", "trigger")], "There are no schedules."),
        ("", [("type", "no such type!"), ("do", "pause")], "Ready"),
        ("change?status=failed", [("do", "cancel")], "Changed since"),
    ],
)
def test_refusal_appears_on_the_page_of_its_form(browser, path, form, shown):
    page = browser.post(f"/queue/{path}", form)

    assert 'role="alert"' in page.html
    assert shown in page.text
