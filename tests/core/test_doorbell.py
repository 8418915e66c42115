"""What a ring covers, however the rings before it came."""

import json
import random
from itertools import accumulate

import pytest

from buquet.core.doorbell import (
    BUSY_RING_GAP_SECONDS,
    MAX_COVER_SECONDS,
    MAX_RING_LAG_SECONDS,
    Ring,
    decode,
    encode,
    next_ring,
)

NOON = 1_767_268_800.0


def rings_for(writes, *, can_read=True):
    """Return the rings of a producer that writes an entry at each of these times."""
    rings = [Ring()]
    for now in writes:
        if not rings[-1].covers(now):
            rings.append(next_ring(rings[-1] if can_read else None, now))
    return rings[1:]


def traffic(seed):
    """Return the times of writes, in spells from very busy to quiet."""
    chance = random.Random(seed)
    means = [chance.choice([0.05, 0.5, 1, 3, 60]) for _ in range(6)]
    gaps = (chance.expovariate(1 / mean) for mean in means for _ in range(50))
    return list(accumulate(gaps, initial=NOON))


@pytest.mark.parametrize("can_read", [True, False])
@pytest.mark.parametrize("seed", range(5))
def test_every_write_falls_in_a_ring_window_and_rings_are_throttled(seed, can_read):
    writes = traffic(seed)

    rings = rings_for(writes, can_read=can_read)

    assert all(any(ring.at <= now <= ring.until for ring in rings) for now in writes)
    assert all(0 <= ring.cover <= MAX_COVER_SECONDS for ring in rings)
    assert all(decode(encode(ring), ring.at) == ring for ring in rings)
    # The second of two quick rings has a cover.
    later = rings[2:] if can_read else rings[1:]
    assert all(b.at - a.at >= BUSY_RING_GAP_SECONDS for a, b in zip(rings, later, strict=False))


def test_ring_window_grows_while_busy_and_shrinks_when_idle():
    busy = [NOON + step / 2 for step in range(180)]
    rings = rings_for(busy)

    assert [ring.cover for ring in rings] == [0, 1, 3, 7, 15, 30, 30, 30]
    assert next_ring(rings[-1], rings[-1].until + 5).cover == 10
    assert next_ring(rings[-1], rings[-1].until + 15).cover == 0


def test_a_ring_covers_no_write_after_its_end_nor_long_before_it():
    ring = Ring(NOON, 7)
    times = [NOON - MAX_RING_LAG_SECONDS - 0.1, NOON - MAX_RING_LAG_SECONDS, NOON + 6.9, NOON + 7]

    assert [ring.covers(now) for now in times] == [False, True, True, False]
    assert not Ring(NOON, 0).covers(NOON - 1)


def test_decoded_ring_window_never_exceeds_the_maximum():
    chance = random.Random(0)
    odd = [None, True, "7", "nan", "inf", [], {}, -1, 1e308, 10**400, float("nan"), float("inf")]
    rings = []
    for _ in range(500):
        at = chance.choice([chance.choice(odd), NOON + chance.uniform(-10, 10)])
        cover = chance.choice([chance.choice(odd), chance.uniform(-10, 60)])
        rings.append(decode(json.dumps({"at": at, "cover": cover}).encode(), NOON))

    assert all(
        0 <= ring.at <= ring.until <= NOON + MAX_RING_LAG_SECONDS + MAX_COVER_SECONDS
        for ring in rings
    )
    assert {ring.covers(NOON) for ring in rings} == {True, False}


def test_a_field_of_a_later_version_is_ignored():
    assert decode(b'{"at": 5, "cover": 1, "by": "web"}', NOON) == Ring(5, 1)
