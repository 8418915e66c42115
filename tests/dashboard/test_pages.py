"""What the pages show."""

import re
from html import unescape
from urllib.parse import urljoin

from buquet import Queue, Registry, Worker
from buquet.core.keys import minute_of
from buquet.core.records import Ended
from buquet.ledger.payloads import MAX_INLINE_BYTES
from buquet.testing import FakeClock
from tests.dashboard.browser import Answer, Browser
from tests.support.workers import claim_task, write_heartbeat


def cell(row: str, name: str) -> str:
    """What is in a column of a row."""
    return row.partition(f'data-label="{name}"')[2].partition("</td>")[0]


def test_the_overview_shows_what_waits_and_runs_by_type(browser: Browser, queue: Queue) -> None:
    queue.submit("mail")
    claim_task(queue, queue.submit("pay").id)
    queue.submit_many([("pay", n) for n in range(3)])

    (_, mail, pay) = browser.open("/").html.split("<tr>")[1:]

    assert "mail" in mail
    assert ">1</a>" in cell(mail, "Ready")
    assert ">3</a>" in cell(pay, "Ready")
    assert ">1</a>" in cell(pay, "Running")


def test_the_overview_names_the_pauses_above_its_counts(browser: Browser, queue: Queue) -> None:
    queue.pause("mail", duration=300)
    queue.pause(queue_name="bulk")

    top, _, _ = browser.open("/queue").text.partition("Ready")

    assert re.search(r"Paused: queue bulk, mail until \S+ \(in 5m\)", top)


def test_overview_totals_all_types_and_warns_without_workers(
    browser: Browser, queue: Queue, clock: FakeClock
) -> None:
    queue.submit("mail", ttl_seconds=60)
    queue.submit_many([("pay", n) for n in range(1200)])

    page = browser.open("/queue").text
    assert "Ready 1,201 oldest: now Deadline near 1 within 5 minutes Running 0" in page
    assert "no worker is alive" in page

    write_heartbeat(queue)
    clock.advance(seconds=10)
    page = browser.open("/queue").text
    assert "Running 0 on 1 worker" in page
    assert "no worker is alive" not in page


def test_types_are_sorted_by_name_across_queues(browser: Browser, queue: Queue) -> None:
    tasks = Registry()
    for name, queue_name in (("mail", "slow"), ("pay", "fast")):
        tasks.task(name, queue_name=queue_name)(lambda: None)
        queue.submit(name)
    tasks.bind(queue)

    page = browser.open("/queue?sort=Type")

    assert re.findall(r'data-label="Type"><div><a[^>]*>(\w+)', page.html) == ["mail", "pay"]


def test_only_queues_whose_tasks_can_be_listed_have_a_link(browser: Browser, queue: Queue) -> None:
    queue.submit("django:mail")
    queue.pause(queue_name="mial")

    page = browser.open("/queue")
    links = [each["href"] for each in page.elements("a") if "queue=" in each["href"]]

    assert "mial paused" in page.text
    assert {browser.open(each).status for each in links} == {200}


def test_the_overview_is_sorted_by_the_column_that_people_click(
    browser: Browser, queue: Queue
) -> None:
    queue.submit_many([(each, None) for each in ("mail", "pay", "pay", "scan", "scan", "scan")])
    claim_task(queue, queue.submit("mail").id)

    def types(page: Answer) -> list[str]:
        return re.findall(r'data-label="Type"><div><a[^>]*>(\w+)', page.html)

    def click(page: Answer, heading: str) -> Answer:
        found = re.search(rf'<th[^>]*><a href="([^"]*)">{heading}</a>', page.html)
        assert found is not None
        return browser.open(urljoin(page.url, unescape(found[1])))

    page = browser.open("/queue?refresh=off")
    assert types(page) == ["mail", "pay", "scan"]
    page = click(page, "Ready")
    assert types(page) == ["scan", "pay", "mail"]
    assert 'aria-sort="descending"' in page.html
    page = click(page, "Ready")
    assert types(page) == ["mail", "pay", "scan"]
    assert types(click(page, "Running")) == ["mail", "pay", "scan"]
    assert "refresh=off" in page.url


def test_a_failed_task_shows_how_far_it_got(browser: Browser, queue: Queue) -> None:
    worker = Worker(queue)

    @worker.task("import")
    def give_up(input, context):
        context.report_progress(0.4, "row 400", data=400)
        raise OSError

    task = queue.submit("import", max_retries=0)
    worker.drain()

    assert "40% row 400" in browser.open(f"/queue/tasks/{task.id}").text


def test_the_overview_shows_workers_and_the_progress_of_their_tasks(
    browser: Browser, queue: Queue
) -> None:
    task = queue.submit("mail")
    claim_task(queue, task.id)
    write_heartbeat(queue, running=(task.id,))

    page = browser.open("/queue")

    assert "web-1-4711-3eaf65 healthy 8 3s ago" in page.text
    assert {"href": f"/queue/tasks/{task.id}"} in page.elements("a")


def test_the_page_of_a_task_tells_what_has_become_of_it(
    browser: Browser, queue: Queue, clock: FakeClock
) -> None:
    task = queue.submit("mail", {"to": "ann"}, ttl_seconds=60, headers={"Status": "gold"})
    clock.advance(minutes=2)
    queue.cancel_many([task.id])  # it expires first

    shown = browser.open(f"/queue/tasks/{task.id}").text

    assert "Status expired" in shown
    assert "Headers Status gold" in shown
    assert '{ "to": "ann" }' in shown
    assert "pending created 2026-01-01T12:00:00Z by ann@web-1" in shown
    assert "expired expired after 2m" in shown


def test_a_large_input_is_read_only_if_people_ask_for_it(browser: Browser, queue: Queue) -> None:
    task = queue.submit("mail", ["start", "x" * MAX_INLINE_BYTES])

    page = browser.open(f"/queue/tasks/{task.id}")
    assert "This value is large." in page.text
    (link,) = [each["href"] for each in page.elements("a") if "whole" in each["href"]]
    page = browser.open(link)

    assert '[ "start", "xxx' in page.text
    assert "more characters are not shown" in page.text
    assert 'data-refresh="' not in page.html


def test_a_task_is_cancelled_with_one_click(browser: Browser, queue: Queue) -> None:
    task = queue.submit("mail")

    answer = browser.post("/queue/change", [("id", task.id), ("do", "cancel")])

    assert answer.headers["Location"] == f"/queue/tasks/{task.id}"
    assert queue.get(task.id).status == "cancelled"


def test_chart_keeps_counts_of_stopped_workers(
    browser: Browser, queue: Queue, clock: FakeClock
) -> None:
    now = minute_of(queue.now())
    write_heartbeat(queue, ended=(Ended(now, 7, failed=2), Ended(now - 60, 100)))
    assert "7 completed 2 failed 0 expired" in browser.open("/queue").text

    queue.ledger.workers.forget("web-1-4711-3eaf65")
    clock.advance(minutes=1)
    write_heartbeat(queue, id="web-2-1-aaaaaa", ended=(Ended(now + 1, 10),))
    assert "17 completed 2 failed 0 expired" in browser.open("/queue").text

    clock.advance(minutes=60)
    assert (
        "Workers report no tasks that finished in the last 60 minutes"
        in browser.open("/queue").text
    )


def test_page_of_a_task_says_why_it_does_not_start(browser, queue):
    limited = queue.submit("mail")
    unserved = queue.submit("pay")
    write_heartbeat(queue, task_types=("mail",), held_back=("mail",))

    assert "Waits for the limit" in browser.open(f"/queue/tasks/{limited.id}").text
    assert "No running worker has a handler" in browser.open(f"/queue/tasks/{unserved.id}").text
