"""Planted faults test the simulation itself: it must find each of them."""

from tests.simulation.faults import (
    busy,
    declaring,
    deploys,
    features,
    forgetting,
    forwarding,
    groups,
    journaling,
    ordered,
    owing,
    progress,
    prompt,
    protocol,
    recovery,
    resume,
    sharing,
    tenants,
)

MODULES = (
    protocol,
    features,
    progress,
    prompt,
    resume,
    forgetting,
    journaling,
    tenants,
    recovery,
    groups,
    ordered,
    declaring,
    deploys,
    forwarding,
    sharing,
    busy,
    owing,
)
CATALOGS = [module.catalog for module in MODULES]
FAULTS = {fault.name: fault for each in CATALOGS for fault in each.faults}
