"""Planted faults test the simulation itself: it must find each of them."""

from tests.simulation.faults import features, forgetting, progress, prompt, protocol, resume

CATALOGS = [each.catalog for each in (protocol, features, progress, prompt, resume, forgetting)]
FAULTS = {fault.name: fault for each in CATALOGS for fault in each.faults}
