"""An expired task says why it did not start, whether a worker or a sweep expires it."""

import pytest

from buquet import Limit, Sweeper
from tests.fleet.fleet import new_fleet
from tests.fleet.test_shared_limits import Limited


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


def test_a_spent_rate_is_the_reason_only_for_its_own_key(fleet):
    limited = Limited(fleet)
    limited.declare(Limit("mail", rate="1/h", per="key"))
    limited.submit(2, 0, "ann")
    limited.start(1, threads=1, sweep_interval=None)
    fleet.run(10)
    limited.submit(1, 20, "busy")
    fleet.run(6)

    late = [limited.submit(1, 0, key, ttl_seconds=2)[0] for key in ("ann", "bob")]
    fleet.run(30)

    assert [fleet.queue.get(each).expiry_reason for each in late] == ["at its limit", "backlog"]


def test_a_sweep_knows_of_a_limit_that_a_busy_worker_has_seen_too_late(fleet):
    limited = Limited(fleet)
    limited.declare(Limit("mail", rate="1/h", per="key"))
    limited.submit(1, 600, "ann")
    limited.start(1, threads=1)
    fleet.run(1)

    [late] = limited.submit(1, 0, "ann", ttl_seconds=1)
    fleet.run(65)

    assert fleet.queue.get(late).expiry_reason == "at its limit"
