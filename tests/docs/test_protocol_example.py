"""The first example of the protocol shows the keys that a task really has."""

import re

from buquet import Worker, connect
from tests.docs.reading import ROOT

PAGE = (ROOT / "docs" / "internals" / "protocol.md").read_text("utf-8")


def shape(key):
    """The key without the digits of its time and id."""
    return re.sub(r"[0-9a-f]", "0", key)


def test_a_task_begins_as_the_entry_on_the_page_and_ends_as_an_object():
    (shown,) = re.findall(r"`(ready/\d+/\S+)`", PAGE)
    queue = connect("memory:", doorbell=False)
    worker = Worker(queue)
    worker.task("send_email")(lambda _: None)

    task = queue.submit("send_email")
    assert [shape(each.key) for each in queue.store.list("")] == [shape(shown)]

    worker.drain()
    assert [each.key for each in queue.store.list("tasks/")] == [f"tasks/{task.id}.json"]
    assert queue.store.list("ready/") == []
