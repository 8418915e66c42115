"""Planted faults test the simulation itself: it must find each of them."""

from tests.simulation.faults import features, progress, protocol

FAULTS = {
    fault.name: fault for each in (protocol, features, progress) for fault in each.catalog.faults
}
