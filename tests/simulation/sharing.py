"""Plans in which the app's own transaction writes batches to the store, and the rule `shared`."""

from contextlib import suppress
from datetime import timedelta
from functools import cache
from random import Random
from unittest import mock

from attrs import evolve

from buquet.core import keys
from buquet.errors import StoreError
from tests.simulation import group_plans, plan
from tests.simulation.plan import Fate
from tests.simulation.witness import Violation

# These are lazy, since `make compare` also loads this module with earlier releases.
lazy from buquet.client.submit import promised
lazy from buquet.client.submit.build import CancelTerms
lazy from buquet.ledger import payloads

TRANSACTION_SECONDS = (0.0, 0.0, 0.0, 0.5, 25.0, 500.0)

ACTS = ("transact", "transact and cancel")


def make(seed):
    """Draw a plan on a store like PostgreSQL, whose plain submits are part of a transaction."""
    chance = Random(f"shared {seed}")
    base = group_plans.make(seed)

    def in_transaction(act):
        if act.what not in ("submit", "submit_many") or act.key or act.needs or act.order:
            return act
        [what] = chance.choices(ACTS, [3, 1])
        return evolve(act, what=what, duration=chance.choice(TRANSACTION_SECONDS))

    actors = [
        each if each.is_old else evolve(each, acts=tuple(map(in_transaction, each.acts)))
        for each in base.actors
    ]
    fates = list(base.fates)
    for producer in (each for each in actors if each.kind == "producer"):
        kind = chance.choice(list(plan.SPANS))
        seconds = round(chance.uniform(*plan.SPANS[kind]), 2)
        fates.append(Fate(producer.name, chance.randint(1, 4), kind, seconds, among="put commit"))
    return evolve(base, actors=tuple(actors), fates=tuple(fates))


def transact(part, act, number):
    """Commit a batch whose id was chosen at the start of the transaction."""
    ledger = part.queue.ledger
    group = part._group(act, part._inputs(act, number))
    if any(item.size > payloads.MAX_INLINE_BYTES for item in group):  # they would use the outbox
        return
    begun = part.store.clock.now() - timedelta(seconds=act.duration)
    with mock.patch.object(promised.secrets, "randbits", ledger.rng.getrandbits):
        group = promised.with_batch_id(group, begun)
    part.server.promised.add(group[0].batch_id)
    # The witness can't tell a task whose input was never stored.
    if act.what == "transact and cancel" and not group[0].options.get("forget_input"):
        group[0] = evolve(group[0], cancel=CancelTerms("changed my mind", "app"))
    with suppress(StoreError):
        draft = promised.draft(ledger, group, ledger.facts())
        write = cache(lambda: _write(part, draft, group[0]))  # nobody repeats a COMMIT
        part.store._call("put", f"commit/{group[0].batch_id}", write, is_write=True)
        ledger.announce_creations([draft])
        ledger.finish_creation(draft)
        part._note_tasks(list(draft.commit.new.tasks))


def _write(part, draft, first):
    server = part.server
    server.caller = part.process.name
    server.is_late = part.store._is_late(draft.begun)
    for key, body in draft.body_by_key.items():
        if server.is_late:
            server.late_writers[key] = part.process
        server.put(key, body)
    is_object = keys.batch_key(first.batch_id) in draft.body_by_key
    server.counts["objects in transactions" if is_object else "entries in transactions"] += 1
    if first.cancel and not server.task(first.batch_id).status.is_final:
        raise Violation(f"shared: {first.batch_id} was cancelled in its transaction, and may start")
