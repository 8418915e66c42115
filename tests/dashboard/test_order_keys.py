"""Ordered tasks in the dashboard: their keys, their ids, and the actions that they allow."""

import pytest

from buquet.dashboard.widgets import short_id
from tests.dashboard.browser import fields, ids_on


def buttons(page):
    return {each["value"] for each in page.elements("button") if "value" in each}


def test_order_key_links_to_the_tasks_that_have_it(browser, queue):
    key = " <ann> & 7"
    ids = [queue.submit("mail", order_key=key).id for _ in range(2)]
    queue.submit("mail", order_key=key.strip())

    for path in (f"/queue/tasks/{ids[0]}", "/queue/tasks"):
        links = [each["href"] for each in browser.open(path).elements("a")]
        [link] = {each for each in links if "order_key=+" in each}

        assert ids_on(browser.open(link)) == ids[::-1]


def test_bulk_action_keeps_to_the_order_key(browser, queue):
    tasks = [queue.submit("mail", order_key=key) for key in ("ann", "bob", "ann")]

    asked = browser.open("/queue/change?which=all&do=cancel&order_key=ann")
    browser.post("/queue/change", fields(asked))

    assert [queue.get(it.id).status for it in tasks] == ["cancelled", "pending", "cancelled"]


@pytest.mark.parametrize("digits", [4, 8])
@pytest.mark.parametrize("count", [1, 2, 40])
def test_first_digits_lead_to_an_ordered_task_or_to_its_key(browser, queue, digits, count):
    [first, *_] = queue.submit_many([("mail", None, {"order_key": "ann"})] * count)

    page = browser.open(f"/queue/tasks?task={first.id[:digits]}")

    assert page.url == (f"/queue/tasks/{first.id}" if count == 1 else "/queue/tasks?order_key=ann")


def test_replay_is_not_offered_for_ordered_tasks(browser, queue):
    ordered = queue.cancel(queue.submit("mail", order_key="ann").id)

    assert "replay" not in buttons(browser.open("/queue/tasks"))
    assert not buttons(browser.open(f"/queue/change?which=selected&do=replay&id={ordered.id}"))


@pytest.mark.parametrize("which", ["all", "selected"])
def test_replay_of_a_mixed_list_counts_only_tasks_without_an_order_key(browser, queue, which):
    ids = [queue.cancel(queue.submit("mail", order_key=key).id).id for key in ("ann", None)]

    asked = browser.open(f"/queue/change?which={which}&do=replay&id={ids[0]}&id={ids[1]}")
    result = browser.post("/queue/change", fields(asked))

    assert "Replay 1 task?" in asked.text
    assert f"1 task left out {short_id(ids[0])} : It is cancelled" in asked.text
    assert "It has an order key" in asked.text
    assert "1 task replayed" in result.text
    assert "not replayed" not in result.text
