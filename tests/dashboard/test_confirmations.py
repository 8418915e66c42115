"""A confirmation counts exactly the tasks that its action then changes."""

import pytest

from buquet import Worker
from buquet.client.change.actions import ACTIONS
from tests.dashboard.browser import fields
from tests.dashboard.failures import fail_tasks
from tests.support.workers import claim_task


def submit_one_of_each(queue, clock):
    fail_tasks(queue, 1)
    worker = Worker(queue, check=False)
    worker.task("done")(lambda _: None)
    queue.submit("done")
    worker.drain()
    cancelled = queue.cancel(queue.submit("job").id)
    queue.cancel(queue.submit("job", order_key="ann").id)
    queue.cancel(queue.submit("job", forget_input="ended").id)
    queue.archive(queue.cancel(queue.submit("job").id).id)
    queue.submit("job", ttl=1)
    due = queue.submit("job")
    queue.submit("job", delay=600)
    queue.submit("job", delay=600, depends_on=due.id)
    queue.submit("job", depends_on=cancelled.id)
    running, stopping = queue.submit("job"), queue.submit("job")
    claim_task(queue, running.id)
    claim_task(queue, stopping.id)
    queue.cancel(stopping.id)
    clock.advance(2)


@pytest.mark.parametrize("which", ["all", "selected"])
@pytest.mark.parametrize("action", ACTIONS)
def test_confirmation_counts_what_its_action_changes(browser, queue, clock, action, which):
    submit_one_of_each(queue, clock)
    versions = {task.id: task.version for task in queue.list()}
    ids = "".join(f"&id={task_id}" for task_id in versions)

    asked = browser.open(f"/queue/change?which={which}&do={action}{ids}")
    result = browser.post("/queue/change", fields(asked))

    counted = [each.partition(".")[0] for each in dict(fields(asked))["counted"].split()]
    assert f" {len(counted)} task" in asked.text.partition("?")[0]
    assert all(queue.get(task_id).version > versions[task_id] for task_id in counted)
    assert f"not {ACTIONS[action].done}" not in result.text
    assert which == "all" or f"{len(versions) - len(counted)} tasks left out" in asked.text


def test_cancel_of_the_retrying_list_includes_tasks_in_the_middle_of_a_retry(browser, queue, clock):
    worker = Worker(queue, check=False)
    worker.task("mail")(lambda _: 1 / 0)
    ids = [queue.submit("mail").id for _ in range(3)]
    worker.drain()
    clock.advance(60)
    claim_task(queue, ids[0])
    claim_task(queue, queue.submit("mail").id)

    asked = browser.open("/queue/change?which=all&do=cancel&status=pending&only=retrying")
    claim_task(queue, ids[1])
    result = browser.post("/queue/change", fields(asked))

    assert "Cancel 3 tasks?" in asked.text
    assert "3 tasks cancelled 2 tasks still running" in result.text
    assert {task.id for task in queue.list() if task.cancelled_by} == set(ids)


def test_second_resubmit_needs_a_confirmation_and_the_result_links_to_the_copy(browser, queue):
    [task_id] = fail_tasks(queue, 1)
    queue.resubmit_many([task_id], archive=True)
    page = browser.open(f"/queue/tasks/{task_id}")
    assert page.elements("form")[-1]["method"] == "get"

    asked = browser.open("/queue/change?" + "&".join(map("=".join, fields(page))))
    result = browser.post("/queue/change", fields(asked))

    assert "1 task has been resubmitted before" in asked.text
    assert sum(f"/tasks/{copy.id}" in result.html for copy in queue.list("pending")) == 1


def test_confirmation_counts_the_dependents_that_a_replay_can_include(browser, queue):
    first = queue.submit("mail")
    second = queue.submit("zip", depends_on=first.id)
    queue.submit("send", depends_on=second.id)
    fail_tasks(queue, 1)

    asked = browser.open("/queue/change?which=all&do=replay&status=failed")
    result = browser.post("/queue/change", [*fields(asked), ("dependents", "on")])

    assert "Replay 2 dependents too Replay 2 tasks" in asked.text
    assert "4 tasks replayed" in result.text


def test_task_that_expires_with_its_dependency_counts_as_expired(
    browser, queue, clock, monkeypatch
):
    first = queue.submit("job")
    second = queue.submit("job", depends_on=first.id)
    change_many = queue.change_many

    def expire_and_cascade(*arguments, **options):
        change_many("expire", [second.id])  # as the cascade does if its thread is faster
        clock.advance(1)
        return change_many(*arguments, **options)

    asked = browser.open(f"/queue/change?which=selected&do=expire&id={first.id}&id={second.id}")
    monkeypatch.setattr(queue, "change_many", expire_and_cascade)

    assert "2 tasks expired Back" in browser.post("/queue/change", fields(asked)).text


def test_refused_confirmation_keeps_all_its_tasks(browser, queue):
    ids = "".join(f"&id={task_id}" for task_id in fail_tasks(queue, 1, 2, 3))
    asked = browser.open(f"/queue/change?which=selected&do=resubmit{ids}")

    [form] = asked.elements("form")
    refused = browser.post(form["action"], [("ttl", "soon"), *fields(asked)])

    assert refused.status == 400
    assert "Resubmit 3 tasks?" in refused.text


@pytest.mark.parametrize("action", ["cancel", "expire"])
def test_confirmation_counts_the_dependents_that_end_too(browser, queue, action):
    first = queue.submit("job")
    ticked = queue.submit("job", depends_on=first.id)
    second = queue.submit("job", depends_on=first.id)
    queue.submit("job", depends_on=[second.id, ticked.id])
    cleanup = queue.submit("job", depends_on=first.id, on_dependency_failure="run")
    queue.submit("job", depends_on=cleanup.id)
    queue.cancel(queue.submit("job", depends_on=first.id).id)

    asked = browser.open(f"/queue/change?which=selected&do={action}&id={first.id}&id={ticked.id}")
    browser.post("/queue/change", fields(asked))

    assert "This also ends 2 dependent tasks." in asked.text
    assert len(list(queue.list("pending"))) == 2
