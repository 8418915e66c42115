"""Planted faults of grouped commits."""

import math

from attrs import evolve

from buquet.core.keys import batch_key
from buquet.errors import StoreUnavailable, StoreUnclear
from buquet.ledger.ledger import Ledger
from buquet.store import Conflict, groups
from buquet.store.groups import CommitGroups
from buquet.store.journal import Journal
from buquet.worker.claim import read, write
from tests.simulation.faults.planting import Catalog, returns

catalog = Catalog("groups")
add, wrap = catalog.add, catalog.wrap


def if_unclear(answer):
    """Return a `_send` that gives this answer to each change of an unclear group."""

    def replacement(send, groups, group):
        try:
            return send(groups, group)
        except StoreUnclear:
            if len(group) == 1:
                raise
            return [answer] * len(group)

    return replacement


add(
    "group",
    "an unclear group is reported as a conflict",
    CommitGroups._send,
    if_unclear(Conflict()),
)
add(
    "group",
    "an unclear group is reported as a success",
    CommitGroups._send,
    if_unclear('"guessed"'),
)
add(
    "group",
    "an unclear group is reported as unsent",
    CommitGroups._send,
    if_unclear(StoreUnavailable("no")),
)
add("group", "an unclear group is sent again", groups._is_refusal, returns(True))
add("group", "a refused group fails all its changes", groups._is_refusal, returns(False))
add("group", "a group has no size limit", groups._split, lambda _, changes: [changes])
add("index", "a group ignores the time limit", (groups, "COMMIT_TIME_LIMIT"), math.inf)
add("journal", "a group writes no record", Journal.changes_to_record, returns([]))


@wrap("journal", "a group records only its first entry", Journal.changes_to_record)
def _(changes_to_record, journal, keys):
    return changes_to_record(journal, keys[:1])


@wrap("group", "a group's answers are in the wrong order", CommitGroups._send)
def _(send, groups, group):
    return send(groups, group)[::-1]


@wrap("index", "a group deletes the entries of a change that lost", CommitGroups._send)
def _(send, groups, group):
    answers = send(groups, group)
    if len(group) > 1 and Conflict() in answers:
        groups._store.delete(key for change in group for key in change.drop)
    return answers


@wrap("bound", "replacements go before their results", Ledger.commit_many)
def _(commit_many, ledger, changes):
    return commit_many(ledger, changes[::-1])[::-1]


@wrap("G4|index", "a claim from a copy is unconditional", write._commit_arguments)
def _(commit_arguments, draft):
    loaded, *rest = commit_arguments(draft)
    if draft.write.is_read_ahead:
        stored = draft.write.held._context.ledger.store.server.get(batch_key(loaded.batch.id))
        loaded = evolve(loaded, etag=stored.etag if stored else None)
    return loaded, *rest


@wrap("G4|index", "a claim beside a result is unconditional", read._load_batch)
def _(load_batch, context, candidate, now, **options):
    loaded = load_batch(context, candidate, now, **options)
    if loaded and candidate.is_read_ahead:
        stored = context.ledger.store.server.get(batch_key(loaded.batch.id))
        loaded = evolve(loaded, etag=stored.etag if stored else None)
    return loaded
