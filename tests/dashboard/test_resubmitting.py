"""A copy from the dashboard keeps its time to live, links to its original, and is made once."""

from datetime import timedelta

import pytest

from buquet import Worker
from tests.dashboard.browser import fields
from tests.dashboard.failures import fail_tasks


def resubmit_all(browser, *more, query=""):
    form = fields(browser.open(f"/queue/change?which=all&do=resubmit{query}"))
    return browser.post("/queue/change", [*form, *more])


def ttl_by_input(queue):
    copies = queue.list("pending")
    return {it.input: it.expires_at and (it.expires_at - queue.now()).seconds for it in copies}


def test_each_copy_gets_the_time_to_live_of_its_original(browser, queue, clock):
    queue.submit("mail", "minute", ttl=60)
    queue.submit("mail", "delayed", delay=500, ttl=120)
    queue.submit("mail", "absolute", expires_at=queue.now() + timedelta(hours=1))
    queue.submit("mail", "ordered", ttl=30, order_key="ann")
    queue.submit("mail", "none")
    replayed = queue.submit("mail", "replayed", ttl=900)
    queue.cancel(replayed.id)
    clock.advance(20)
    queue.replay(replayed.id)
    queue.cancel_many(status="pending")
    clock.advance(hours=5)

    resubmit_all(browser)

    expected = {"minute": 60, "delayed": 120, "absolute": 3600, "ordered": 30, "replayed": 900}
    assert ttl_by_input(queue) == expected | {"none": None}


@pytest.mark.parametrize(("typed", "expected"), [("", 60), ("2h", 7200), ("none", None)])
def test_new_deadline_replaces_the_time_to_live(browser, queue, typed, expected):
    task = queue.cancel(queue.submit("mail", "hi", ttl=60).id)

    browser.post("/queue/change", [("id", task.id), ("do", "resubmit"), ("ttl", typed)])

    assert ttl_by_input(queue) == {"hi": expected}


def test_copy_of_a_task_that_no_worker_has_seen_gets_its_functions_ttl(browser, queue):
    queue.cancel(queue.submit("mail").id)
    resubmit_all(browser)
    worker = Worker(queue, check=False)
    worker.task("mail", ttl=60)(lambda _: None)

    worker.drain()

    [copy] = queue.list("completed")
    assert copy.expires_at == copy.created_at + timedelta(seconds=60)


@pytest.mark.parametrize("options", [{}, {"order_key": "ann"}])
def test_copy_links_back_to_its_original(browser, queue, options):
    original = queue.cancel(queue.submit("mail", **options).id)

    copies = [queue.resubmit(original.id), *queue.resubmit_many([original.id]).changed]

    for copy in copies:
        page = browser.open(f"/queue/tasks/{copy.id}")
        assert "Copy of" in page.text
        assert f"/queue/tasks/{original.id}" in [each["href"] for each in page.elements("a")]


@pytest.mark.parametrize("has_earlier_copy", [False, True])
def test_archived_original_is_copied_once_and_links_to_that_copy(browser, queue, has_earlier_copy):
    [task_id] = fail_tasks(queue, 1)
    if has_earlier_copy:
        queue.resubmit_many(status="failed")
        queue.cancel_many(status="pending")
    queue.archive(task_id)
    form = fields(browser.open("/queue/change?which=all&do=resubmit&status=archived"))

    pages = [browser.post("/queue/change", form) for _ in range(2)]

    [copy] = queue.list("pending")
    assert "1 task resubmitted" in pages[0].text
    assert "1 task not resubmitted" in pages[1].text
    assert copy.id in browser.open(f"/queue/tasks/{task_id}").html


def test_form_of_a_tasks_page_leads_to_the_same_copy_if_it_is_sent_again(browser, queue):
    [task_id] = fail_tasks(queue, 1)
    page = browser.open(f"/queue/tasks/{task_id}")
    form = [pair for pair in fields(page) if pair[0] != "do"] + [("do", "resubmit")]

    answers = [browser.post("/queue/change", form) for _ in range(2)]

    [copy] = queue.list("pending")
    assert [each.headers["Location"] for each in answers] == [f"/queue/tasks/{copy.id}"] * 2
