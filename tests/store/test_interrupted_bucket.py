"""An exception from a signal handler leaves none of a bucket store's locks held."""

import itertools

import pytest

from buquet.concurrency.threads import call_in_thread
from buquet.store import BucketStore
from tests.support.helpers import at_call


class EmptyStore(BucketStore):
    create_client = object

    def get(self, key, *, unless=None):
        return None

    put = list = delete = None


def interrupt():
    raise KeyboardInterrupt


@pytest.mark.parametrize("use", [BucketStore.client.fget, BucketStore.now, BucketStore.close])
def test_another_thread_can_use_the_store_after_an_interruption(use):
    for number in itertools.count(1):
        store = EmptyStore()
        try:
            with at_call(number, interrupt) as reached:
                use(store)
        except KeyboardInterrupt:
            assert call_in_thread(use, store, name="test").exception(30) is None, reached
        if not reached:
            break

    assert number > 5
