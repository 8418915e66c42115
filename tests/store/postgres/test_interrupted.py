"""A signal handler may raise an exception at any point of a request."""

import itertools
import threading

from buquet.concurrency.threads import call_in_thread
from buquet.store import open_store
from tests.support.helpers import at_call


class Interrupted(BaseException):
    pass


def interrupt():
    raise Interrupted


def interrupt_everywhere(act):
    """Interrupt `act` at each point in turn, and yield while the exception is still alive."""
    for number in itertools.count(1):
        try:
            with at_call(number, interrupt) as reached:
                act()
        except Interrupted:
            yield reached
        if not reached:
            assert number > 20
            return


def test_after_an_interrupted_request_the_next_one_gets_its_own_response(url):
    store = open_store(f"{url}?max_connections=2")
    store.put("a", b"1")

    for place in interrupt_everywhere(lambda: store.put("b", b"2")):
        assert call_in_thread(store.get, "a", name="test").result(30).body == b"1", place


def test_an_interrupted_request_wakes_the_request_that_waits_for_its_connection(url):
    lender = open_store(f"{url}?max_connections=2").client._for_others
    lender.lend(id, 30, now=0)
    waiters = []

    def add_waiter(_):
        turn = threading.Lock()
        turn.acquire()
        lender._line.append(turn)
        waiters.append(turn)

    for _ in interrupt_everywhere(lambda: lender.lend(add_waiter, 30, now=0)):
        assert not any(turn.locked() for turn in waiters)
        lender._line.clear()
        lender.lend(id, 30, now=0)

    assert len(waiters) > 5
