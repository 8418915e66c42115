"""Planted faults of the batches that the app's own transaction writes."""

from datetime import timedelta

from attrs import evolve

from buquet.client.submit import promised
from buquet.ledger.ledger import Ledger
from tests.simulation.faults.planting import Catalog, with_altered

catalog = Catalog("shared")
add, wrap = catalog.add, catalog.wrap


add(
    "index",
    "a long transaction writes a first entry",
    (promised, "MAX_ENTRY_AGE"),
    timedelta(days=1),
)
add(
    "journal",
    "a transaction leaves a cancelled batch out of the journal",
    Ledger.draft_creation,
    with_altered("journal", None),
)


@wrap("shared", "a transaction ignores its own cancel", promised._filled)
def _(filled, empty, new, group, facts):
    return filled(empty, new, [evolve(item, cancel=None) for item in group], facts)


@wrap("index", "a transaction writes an object without its entry", Ledger.draft_creation)
def _(draft_creation, *arguments):
    draft = draft_creation(*arguments)
    return draft._replace(body_by_key={key: it for key, it in draft.body_by_key.items() if it})
