"""On a store that shares commits, one thread runs brief tasks, until it stalls."""

import pytest

from tests.fleet.fleet import Remote
from tests.simulation.engine import current


@pytest.fixture
def threads(fleet, monkeypatch):
    """Start a worker on a local store. Return which thread has run each task, and from when."""
    monkeypatch.setattr(Remote, "shares_commits", True)
    fleet.latency, handle, started = 0, fleet.handler, []

    def note(seconds, context):
        started.append((current().name, fleet.engine.time))
        handle(seconds, context)

    fleet.handler = note
    fleet.start(threads=8)
    fleet.submit(0.0001)
    fleet.finish()
    started.clear()
    return started


def test_one_thread_runs_them(fleet, threads):
    fleet.submit_batch([0.0001] * 100)
    fleet.finish()

    assert len({name for name, _ in threads}) == 1


def test_one_thread_goes_on_after_a_pause_outside_the_handler(fleet, threads):
    pauses = [0.06]

    def pause_once(store, operation, *_, **__):  # as a long garbage collection would
        if operation == "put" and threads and pauses:
            store.clock.sleep(pauses.pop())

    fleet.on_request = pause_once
    for _ in range(15):
        fleet.submit_batch([0.0002] * 100)
    fleet.finish()

    assert not pauses
    assert len({name for name, _ in threads[-200:]}) == 1


@pytest.mark.parametrize("are_single", [False, True])
def test_all_threads_are_at_work_soon_when_they_block(fleet, threads, are_single):
    for _ in range(20 * are_single):
        fleet.submit(60)
    if not are_single:
        fleet.submit_batch([60] * 20)
    fleet.run(2)

    assert len(threads) == 8
    assert threads[-1][1] - threads[0][1] <= 0.1
