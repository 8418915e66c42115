"""`OrderGuard`: keeps a copy from mixing two unrelated sequences with the same order key.

A key's batch numbers start again from 0 after a prune, or if the queue was lost. So the target may
hold batches of another sequence under the same key. Ordered tasks wait only for the preceding
batch, and submits look only at the last one, so two mixed sequences would run side by side.
"""

from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress

from attrs import define, field

from buquet.client.prune import Pruner
from buquet.core import keys, sequences
from buquet.core.copies import (
    Verdict,
    compare_batches,
    is_from_before_prune,
    is_from_earlier_sequence,
)
from buquet.core.index import MIN_PRUNE_AGE
from buquet.core.model import ORDERED, Batch
from buquet.errors import StoreUnsuitable
from buquet.ledger import blockers
from buquet.ledger.ledger import Ledger
from buquet.ledger.reader import SINGLE_BATCH_ERRORS
from buquet.store import walk


@define
class OrderGuard:
    """Decides whether the target can take an ordered batch. Threads can share it."""

    _source: Ledger
    _target: Ledger
    _is_dry: bool
    uncopied_ids: set[str] = field(factory=set, init=False)
    """The batches that this pass could not copy, and that their successors would wait for."""

    def outdated_blocker_id(self, batch: Batch) -> str | None:
        """Return an earlier batch that has finished in the source, and must be copied first."""
        blocker = self._blocker(batch)
        return blocker.id if blocker and self._has_finished_in_source(blocker) else None

    def waits_for_uncopied(self, batch: Batch) -> bool:
        """Return whether a batch is behind one that this pass could not copy."""
        return bool(batch.behind) and sequences.previous_batch_id(batch.id) in self.uncopied_ids

    def decide(self, batch: Batch) -> Verdict:
        """Return `COPY` if writing the batch lets no task of its key start out of turn."""
        if self.waits_for_uncopied(batch):
            return Verdict.CONFLICT
        blocker = self._blocker(batch)
        if blocker and not (self._is_dry and self._has_finished_in_source(blocker)):
            return Verdict.NEWER if is_from_before_prune(batch, blocker) else Verdict.CONFLICT
        if batch.unfinished and not self._make_later_batches_wait(batch):
            return Verdict.CONFLICT
        return Verdict.COPY

    def left_out(self, conflicts: Iterable[str]) -> dict[str, list[str]]:
        """Return the ids of the unfinished ordered tasks that conflicts keep out, by order key."""
        found = defaultdict(list)
        batch_ids = filter(None, map(keys.batch_id_of, conflicts))
        for batch_id in sorted(batch_ids, reverse=True):  # the numbers count down
            with suppress(*SINGLE_BATCH_ERRORS):
                batch = self._source.batch(batch_id)
                if batch is None or ORDERED not in batch.requires:
                    continue
                old = self._target.batch(batch_id)
                known = {(task.id, task.created_at) for task in (old.tasks if old else ())}
                for task in batch.unfinished:
                    if (task.id, task.created_at) not in known:
                        found[task.order_key or ""].append(task.id)
        return dict(sorted(found.items()))

    def _blocker(self, batch: Batch) -> Batch | None:
        """Return the target's earlier batch with unfinished tasks, if `batch` wouldn't wait."""
        if batch.behind or not sequences.batch_number(batch.id):
            return None
        listed = self._target.store.list(_prefix(batch), after=keys.batch_key(batch.id), limit=1)
        earlier = self._target.batch(keys.batch_id_of(listed[0].key) or "") if listed else None
        task = earlier and blockers.blocker_before(earlier, self._target.batch)
        if task:
            return self._target.batch(task.batch_id)
        return earlier if earlier and earlier.unfinished else None

    def _has_finished_in_source(self, old: Batch) -> bool:
        new = self._source.batch(old.id)
        return bool(new and not new.unfinished and compare_batches(new, old) is Verdict.COPY)

    def _make_later_batches_wait(self, batch: Batch) -> bool:
        """Prune the target's later batches if the source has. Return whether any others wait."""
        listed = self._target.store.list(_prefix(batch), limit=1)
        if not listed or listed[0].key >= keys.batch_key(batch.id):  # the numbers count down
            return True
        ends = sequences.next_batch_id(batch.id), keys.batch_id_of(listed[0].key) or ""
        # An earlier sequence may wait at both ends, and have its turn in between.
        if all(
            each and each.behind and not is_from_earlier_sequence(each, batch)
            for each in map(self._target.batch, ends)
        ):
            return True
        all_keys = (each.key for each in walk(self._target.store, _prefix(batch)))
        later_keys = [key for key in all_keys if key < keys.batch_key(batch.id)]
        later = (self._target.batch(keys.batch_id_of(key) or "") for key in later_keys)
        if not all(is_from_before_prune(each, batch) for each in later if each):
            return False
        try:
            report = Pruner(self._target, MIN_PRUNE_AGE, is_dry=self._is_dry).prune_keys(later_keys)
        except StoreUnsuitable:
            return False
        return report.batches == len(later_keys)


def _prefix(batch: Batch) -> str:
    return keys.BATCHES + sequences.shared_prefix(batch.id)
