"""The rule `journal`, and plans in which the journal's requests are slow, fail or are denied."""

from collections.abc import Collection
from datetime import datetime
from random import Random

from attrs import define, evolve, field

from buquet.clock import EPOCH
from buquet.core import index, keys
from buquet.core.model import Batch
from buquet.store.journal import JOURNAL, START_KEY, parse_record_key
from tests.simulation import feature_plans, plan
from tests.simulation.plan import SPANS, Act, Actor, Fate, Plan
from tests.simulation.witness import UNSURE, Rules, Violation, Witness


def make(seed: int) -> Plan:
    """Draw a plan of another family, and add trouble with the journal and an archivist."""
    chance = Random(f"journal {seed}")
    base = chance.choice([plan.make, plan.make, feature_plans.make])(seed)
    denies = chance.random() < 0.3
    actors = [
        evolve(actor, denied=(*actor.denied, "journal"))
        if denies and chance.random() < 0.5
        else actor
        for actor in base.actors
    ]
    times = sorted(round(chance.uniform(5, 100), 2) for _ in range(chance.choice([0, 4])))
    archives = tuple(Act(at, "archive", which=chance.randrange(20)) for at in times)
    actors.append(Actor("archivist", "operator", acts=archives))
    # A plan that must be punctual, or in which a day passes, has no time for more trouble.
    is_tight = base.is_punctual or base.calm_at > plan.A_DAY
    trouble = 0.0 if is_tight else chance.choice([0.0, 0.1, 0.3, 0.5])
    kinds = ["refused", "cut"] if trouble == 0.5 else list(SPANS)  # nobody survives so many deaths
    fates = [
        Fate(actor.name, call, kind, round(chance.uniform(*SPANS[kind]), 3), "put journal")
        for actor in actors
        for call in range(1, 12)
        if chance.random() < trouble
        for kind in [chance.choice(kinds)]
    ]
    return evolve(base, actors=tuple(actors), fates=(*base.fates, *fates), has_slow_journal=True)


@define(eq=False)
class JournalRules(Rules):
    """A list can find each batch: in the index, in the journal, or before the journal's start."""

    _server: Witness
    _start: datetime = EPOCH
    _records: dict[str, tuple[datetime, set[str]]] = field(factory=dict)
    """The time and the batch ids of each stored record, by its key."""
    _ever_recorded: set[str] = field(factory=set)
    _wanted_entries: set[str] = field(factory=set)
    """The entries that a stored batch has referred to, and that have not been deleted."""
    _current_entries: dict[str, str | None] = field(factory=dict)
    """The entry that each batch with an object refers to."""
    _changed_under: dict[str, datetime] = field(factory=dict)
    """When each entry's batch last changed while it had that entry, or in dropping it."""
    _changed_at: dict[str, datetime] = field(factory=dict)
    """When the tasks of each batch with an object last changed."""

    def see_write(self, key: str, body: bytes) -> None:
        if key == START_KEY:
            start = datetime.fromisoformat(body.decode())
            if start < self._start:
                raise Violation("journal: its start has moved back")
            self._start = start
        elif key.startswith(JOURNAL):
            entries = body.decode().split("\n")
            batch_ids = {keys.parse_entry(entry).batch_id for entry in entries}
            self._records[key] = parse_record_key(key).at, batch_ids
            self._ever_recorded.update(entries)
            self._server.counts["records"] += 1
        elif entry := keys.parse_entry(key):
            if entry.is_first:
                self._wanted_entries.add(key)
        elif batch_id := keys.batch_id_of(key):
            self._see_batch(self._server.batches[batch_id])

    def _see_batch(self, batch: Batch) -> None:
        if key := index.ready_key(batch):
            self._wanted_entries.add(key)
        last_change = max((task.updated_at for task in batch.tasks), default=EPOCH)
        self._changed_at[batch.id] = min(last_change, self._server.now())
        old_key = self._current_entries.get(batch.id, index.first_entry_key(batch))
        self._current_entries[batch.id] = key
        for each in filter(None, (old_key, key)):
            self._changed_under[each] = self._changed_at[batch.id]
        self._check_findable(batch.id)

    def see_deleted_keys(self, gone: Collection[str]) -> None:
        for key in gone:
            if batch_id := keys.batch_id_of(key):
                self._changed_at.pop(batch_id, None)
        for key in gone:
            if key in self._records:
                self._server.counts["pruned records"] += 1
                for batch_id in self._records.pop(key)[1]:
                    self._check_findable(batch_id)
            elif key in self._wanted_entries:
                self._wanted_entries.remove(key)
                self._check_recorded(key)

    def _check_recorded(self, key: str) -> None:
        batch_id = keys.parse_entry(key).batch_id
        has_changed = self._changed_under.get(key, EPOCH) > self._start + UNSURE
        if has_changed and self._is_relied_on(batch_id) and key not in self._ever_recorded:
            raise Violation(f"journal: {self._server.caller} has deleted {key} without a record")
        self._server.counts["deletes before the start"] += key not in self._ever_recorded
        self._check_findable(batch_id)

    def _is_relied_on(self, batch_id: str) -> bool:
        return self._changed_at.get(batch_id, EPOCH) > self._start + UNSURE

    def _check_findable(self, batch_id: str) -> None:
        if not self._is_relied_on(batch_id) or self._server.batches[batch_id].unfinished:
            return
        is_indexed = any(batch_id in key for key in self._wanted_entries)
        is_recorded = any(
            batch_id in batch_ids and at >= self._changed_at[batch_id] - UNSURE
            for at, batch_ids in self._records.values()
        )
        if not (is_indexed or is_recorded):
            raise Violation(f"journal: no list would find the last change of {batch_id}")
