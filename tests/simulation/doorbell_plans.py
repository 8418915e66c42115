"""Adds to the plan of any family what goes wrong with the doorbell, and sizes for its constants."""

from collections.abc import Iterator
from random import Random

from attrs import evolve

from tests.simulation.plan import AWAY, RING_SPANS, SPANS, Actor, Fate, Plan

RINGS = (*RING_SPANS, "lost", "ahead", "slow", "doubled", "rejected", *AWAY)
READINGS = ("slow", "refused", "rejected", "hung")
STOPS = ("die_before", "die_after", "pause_before")
"""Between a write and its ring."""

RIGHTS = [
    *[{}] * 4,
    {"doorbell": False},
    {"denied": ("get",)},  # the documented policy for producers
    {"denied": ("get",)},
    {"denied": ("put",)},
    {"denied": ("get", "put")},
]


def vary(plan: Plan) -> Plan:
    """Return a plan in which the doorbell may be unreliable. The rest of it stays as it is."""
    chance = Random(f"doorbell {plan.seed}")
    sizes = {
        "cover": chance.choice([3, 7, 30]),
        **chance.choice([{}, {}, {}, {}, {"deadlines": 1}, {"late at once": 1}]),
    }
    if not plan.checks_progress and plan.calm_at < 100:  # in long plans, reads take too much time
        sizes["reads"] = chance.choice([1, 1, 1, 4])
    plan = evolve(plan, constants=sizes | plan.constants)
    if chance.random() < 0.25:
        actors = tuple(evolve(each, **chance.choice(RIGHTS)) for each in plan.actors)
        plan = evolve(plan, actors=actors)
    if often := chance.choice([0, 0, 0, 0.15, 0.4]):
        fates = (fate for each in plan.actors for fate in _fates(chance, plan, each, often))
        plan = evolve(plan, fates=(*plan.fates, *fates))
    return plan


def draw_fate(chance: Random, actor: str, call: int, kind: str, op: str = "put") -> Fate:
    """Draw how bad the fate of a request for the doorbell is."""
    seconds = chance.uniform(*(SPANS | RING_SPANS).get(kind, (0, 0)))
    if kind in ("ahead", "behind") and chance.random() < 0.5:
        seconds = 3600
    return Fate(actor, call, kind, round(seconds, 3), f"{op} doorbell")


def _fates(chance: Random, plan: Plan, actor: Actor, often: float) -> Iterator[Fate]:
    is_worker = actor.kind == "worker"
    may_stop = not (plan.checks_progress or plan.is_punctual) and chance.random() < 0.1
    for call in range(1, 12):
        if chance.random() < often:
            yield draw_fate(chance, actor.name, call, chance.choice(RINGS + STOPS * may_stop))
    for call in range(1, 60 if is_worker else 12):
        if chance.random() < often / (10 if is_worker else 2):
            if not is_worker:
                yield draw_fate(chance, actor.name, call, chance.choice(READINGS), "get")
            else:  # its poll loop waits for a slow reading as for a slow listing
                kind = chance.choice(["refused", "refused", "rejected"])
                yield Fate(actor.name, call, kind, 0.1, "get doorbell")
