"""The filter `with_headers`."""

import pytest

from buquet import InvalidOptions, Queue
from tests.support.values import AWKWARD_HEADER_VALUES

VALUES = [*AWKWARD_HEADER_VALUES, "", "a\nb\0\x7f", "\u2028😀", "\ud800"]


@pytest.mark.parametrize("input", [None, 2**70])  # a huge number takes another JSON encoder
def test_headers_match_exactly(sqlite_store, input):
    queue = Queue(sqlite_store)
    tasks = [queue.submit("mail", input, headers={"user": value, "a": "b"}) for value in VALUES]
    queue.submit("mail", {"user": "7"}, headers={"other": "7"})

    for task in tasks:
        wanted = {"user": task.headers["user"]}
        assert [found.id for found in queue.list(with_headers=wanted)] == [task.id]
        assert list(queue.list(with_headers=wanted | {"a": "7"})) == []


def test_bulk_actions_select_within_a_batch_and_headers_stay_an_option(store):
    queue = Queue(store)
    own, _ = queue.submit_many([("mail", 1, {"headers": {"user": user}}) for user in "78"])

    assert list(queue.cancel_many(with_headers={"user": "7"}).cancelled) == [own.id]
    [copy] = queue.resubmit_many(with_headers={"user": "7"}, headers={"try": "2"}).changed
    assert copy.headers == {"user": "7", "try": "2"}


@pytest.mark.parametrize("given", [{}, "", "user=7", {"user": 7}, {"user": None}, {"": "7"}, None])
def test_an_empty_or_malformed_filter_cancels_nothing(memory_store, given):
    queue = Queue(memory_store)
    task = queue.submit("mail", headers={"user": "7"})

    with pytest.raises(InvalidOptions):
        queue.cancel_many(with_headers=given)
    assert queue.get(task.id).status == "pending"
