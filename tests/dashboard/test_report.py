"""The page of the report, and the filter by an argument."""

import pytest

from buquet import Queue, Sweeper
from buquet.dashboard import budget, report
from buquet.testing import FakeClock, FaultyStore
from tests.dashboard.browser import Browser, ids_on, open_page
from tests.dashboard.failures import fail_tasks
from tests.support.large_queue import LargeQueue


def test_the_page_sums_up_what_matches(browser: Browser, queue: Queue) -> None:
    queue.submit("pay", ttl_seconds=0)
    fail_tasks(queue, "a", "b")
    Sweeper(queue).sweep_once()

    page = browser.open("/queue/report?since=7d")

    assert "mail 2 p50 0ms p95 0ms p50 0ms p95 0ms pay 1 0 of 1 met (0%)" in page.text
    assert "pay submitted too late 1" in page.text
    assert "mail PermanentError failures.py:" in page.text
    assert "only a part" not in page.text
    assert "/queue/tasks?since=7d&type=pay" in {each["href"] for each in page.elements("a")}
    assert [each["action"] for each in page.elements("form")] == ["/queue/report"]
    assert "Expiries" not in browser.open("/queue/report?type=mail").text
    assert "No tasks match" in browser.open("/queue/report?type=other").text
    wrong = browser.open("/queue/report?since=soon")
    assert (wrong.status, len(wrong.elements("form"))) == (400, 1)


@pytest.mark.long
def test_the_page_stays_within_its_requests_and_says_so(clock: FakeClock) -> None:
    queue = Queue(FaultyStore(LargeQueue.of(clock.now(), completed=600).in_memory()))

    page = open_page(queue, "/report")

    assert len(queue.store.calls) <= budget.MAX_STORE_REQUESTS_PER_PAGE
    assert "covers only a part of the queue: 498 tasks. Search further" in page.text
    assert "only a part" not in open_page(queue, "/report?further=1").text


def test_the_page_stops_after_many_tasks(
    browser: Browser, queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(report, "MAX_TASKS_REPORTED", 1)
    queue.submit_many([("mail", n) for n in range(100)])

    assert "only a part" not in browser.open("/queue/report?further=2").text
    queue.submit("mail")
    assert "of the queue: 100 tasks. Narrow" in browser.open("/queue/report?further=2").text


def test_tasks_are_listed_and_changed_by_an_argument(browser: Browser, queue: Queue) -> None:
    task, _ = queue.submit_many([("ship", {"order": each}) for each in (1234, 12345)])

    assert ids_on(browser.open("/queue/tasks?arg=order%3D1234")) == [task.id]
    assert browser.open("/queue/tasks?arg=1234").status == 400
    browser.post("/queue/change", [("do", "cancel"), ("which", "all"), ("arg", "order=1234")])
    assert [each.id for each in queue.list("cancelled")] == [task.id]
