"""A write's results give their room to its own claims, and to no others."""

import math

import pytest

from buquet.worker.jobs import Claim
from buquet.worker.messages import Reservation
from buquet.worker.scheduler.in_flight import InFlight
from buquet.worker.scheduler.load import Load
from buquet.worker.scheduler.remote.claim_bounds import ClaimBounds
from tests.support.helpers import World


@pytest.mark.parametrize("replacement_ttl", [10, None])
@pytest.mark.parametrize("replacement_count", [0, 1, 2])
def test_room_of_results_stays_taken_until_their_write_arrives(replacement_count, replacement_ttl):
    queue = World().queue()
    now = queue.now().timestamp()
    in_flight = InFlight(Load(threads=2, now=now), urgent_within=120)
    bounds = ClaimBounds(in_flight, threads=2)
    claims = [Claim(queue.submit("job", ttl=10), 0) for _ in range(4)]
    for claim in claims:
        in_flight.reserve(Reservation([claim.task]))
    room_for_others = bounds.room(math.inf, task_count=1)

    with in_flight.replacing(claims[:2]):
        assert bounds.room(now, task_count=1) == 2
        for _ in range(replacement_count):
            in_flight.reserve(Reservation([queue.submit("job", ttl=replacement_ttl)]))

    assert bounds.room(now, task_count=1) == 0
    assert bounds.room(math.inf, task_count=1) == room_for_others - replacement_count
    assert bounds.room(now, task_count=1, ending=claims[2:]) == 2
