"""On a store that shares commits, brief tasks among slow ones leave no thread idle."""

import pytest

from tests.fleet.fleet import Remote


@pytest.fixture
def local(fleet, monkeypatch):
    """A worker with eight threads on a local store, which has run a brief task."""
    monkeypatch.setattr(Remote, "shares_commits", True)
    fleet.latency = 0
    fleet.start(threads=8)
    fleet.submit(0.0001)
    fleet.finish()
    return fleet


@pytest.mark.parametrize("one_in", [5, 10, 50])
def test_slow_tasks_among_brief_ones_are_spread_over_all_threads(local, one_in):
    ids = local.submit_batch([0.0001 if number % one_in else 0.03 for number in range(500)])
    local.finish()

    waits, share_of_a_thread = [local.waits[each] for each in ids], 500 / one_in * 0.03 / 8
    assert max(waits) - min(waits) <= share_of_a_thread + 0.03


@pytest.mark.parametrize("are_single", [False, True])
def test_all_threads_are_at_work_at_once_when_they_block(local, are_single):
    ids = [local.submit(60) for _ in range(20)] if are_single else local.submit_batch([60] * 20)
    local.run(2)

    waits = [local.waits[each] for each in ids if each in local.waits]
    assert len(waits) == 8
    assert max(waits) - min(waits) <= 0.01
