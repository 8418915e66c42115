"""Waits stay at their cap, however long an outage lasts."""

import pytest

from buquet import Queue
from buquet.concurrency.backoff import backoff_seconds
from buquet.store import MemoryStore
from buquet.testing import FakeClock


@pytest.mark.parametrize("failures", [9, 1023, 1024, 2000, 10**400], ids=range(5))
def test_backoff_never_overflows(failures: int) -> None:
    assert backoff_seconds(failures, first=0.02, longest=10.0) == 10.0


def test_the_ledger_can_try_thousands_of_times(monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []
    monkeypatch.setattr(FakeClock, "sleep", lambda _, seconds: waits.append(seconds))
    ledger = Queue(MemoryStore(clock=FakeClock())).ledger

    assert list(ledger.tries(2000)) == list(range(2000))
    assert max(waits) <= 1.0
