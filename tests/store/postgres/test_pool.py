"""The line of requests that wait for a connection."""

import pytest

from buquet.store.postgres.pool import _Lender
from buquet.testing.conformance import at_once


@pytest.mark.long
@pytest.mark.free_threaded
def test_concurrent_requests_all_give_up_their_place_in_the_line(monkeypatch):
    lender = _Lender({}, size=8)
    monkeypatch.setattr(lender, "_use_connection", lambda *_: None)

    def make_requests(_):
        for _ in range(25_000):
            lender.lend(id, timeout=5, now=0)

    at_once(make_requests, threads=8)

    assert lender._line == []
