"""An expired task says why it did not start, whether a worker or a sweep expires it."""

import pytest

from buquet import Sweeper
from tests.fleet.fleet import new_fleet


@pytest.mark.parametrize("by_sweep", [False, True])
@pytest.mark.parametrize(
    ("reason", "settings"),
    [
        ("no worker", {"types": ("other",)}),
        ("paused", {}),
        ("backlog", {"threads": 1}),
        ("at its limit", {"limits": {"concurrency": 1}}),
    ],
)
def test_the_reason_is_recorded(reason, settings, by_sweep):
    with new_fleet() as fleet:
        if reason == "paused":
            fleet.queue.pause("work")
        fleet.submit(40)
        fleet.start(sweep_interval=None, **settings)
        fleet.run(1)
        late = fleet.submit(0, ttl_seconds=30)
        fleet.run(29)
        if by_sweep:
            fleet.processes[0].die()
        fleet.run(20)
        if by_sweep:
            Sweeper(fleet.queue, threads=1).sweep_once()

        assert fleet.queue.get(late).expiry_reason == reason
