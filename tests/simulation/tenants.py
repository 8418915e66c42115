"""Plans of the other families in which every batch belongs to a tenant, in tables of all sizes."""

import random

from attrs import evolve

from tests.simulation import feature_plans, plan, progress_plans


def make(seed):
    """Return a plan whose workers take turns among a few tenants, or among more than fit."""
    chance = random.Random(f"tenants {seed}")
    base = chance.choice([plan.make, feature_plans.make, *[progress_plans.make] * 2])(seed)
    return evolve(base, tenants=chance.choice([2, 3, 16]))


def tenant_of(count, candidate):
    """Stand in for the label of a producer. The first of the tenants is that without `fair`."""
    number = int(candidate.entry.batch_id[1], 16) % count
    return f"{number:08x}" if number else ""
