"""Planted faults of the round robin: a tenant's tasks would wait beside a free thread."""

from buquet.worker.scheduler.backlog.round_robin import RoundRobin
from tests.simulation.faults.planting import Catalog

catalog = Catalog("tenants")
wrap = catalog.wrap


@wrap(
    "idle",
    "a tenant gets one task at a time",
    RoundRobin.first,
)
def _(first, round_robin, may_start, plain_item):
    def is_without_claims(batch):
        return not round_robin._in_flight.by_tenant[batch.tenant]

    return first(round_robin, lambda each: is_without_claims(each) and may_start(each), plain_item)
