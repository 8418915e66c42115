"""Planted faults of the options that a producer leaves to a function."""

from datetime import timedelta

from buquet.core import open_options, transitions
from buquet.core.model import FORGET_INPUT, changed
from tests.simulation.faults.planting import Catalog

catalog = Catalog("options")
add, wrap = catalog.add, catalog.wrap


add(
    "options",
    "a worker ignores open options",
    transitions.apply_options_in,
    lambda _, batch, facts, values: batch,
)
add(
    "options",
    "an open ttl counts from a later time",
    open_options.ttl_start,
    lambda real, task: real(task) + timedelta(seconds=1),
)
add(
    "G2",
    "a function's retries override the producer's",
    open_options.left_open,
    lambda real, chosen: real(chosen) | 1,
)


@wrap("index", "an applied deadline stays out of the entry", transitions.apply_options_in)
def _(apply_options, batch, facts, values):
    new = apply_options(batch, facts, values)
    return changed(batch, tasks=new.tasks, requires=new.requires)


@wrap("forget", "an applied forget_input requires no feature", transitions.apply_options_in)
def _(apply_options, *arguments):
    new = apply_options(*arguments)
    return changed(new, requires=tuple(each for each in new.requires if each != FORGET_INPUT))
