"""`Differences`: finds the objects in which two queues may differ, from their listings alone."""

import heapq
from collections.abc import Iterator
from datetime import datetime
from itertools import groupby
from operator import itemgetter

from attrs import field, frozen

from buquet.core import keys
from buquet.core.index import MIN_PRUNE_AGE
from buquet.ledger.reader import ListedEntry
from buquet.store import Listed, Store, walk


@frozen
class Differences:
    """Lists both sides page by page, and skips the objects that the last copy has brought."""

    _source: Store
    _target: Store
    _now: datetime
    _copied_until: datetime
    """See `CopyRecord.complete_until`."""
    leftovers: list[ListedEntry] = field(factory=list, init=False)
    """The entries that only the target has, once `batches` has ended."""

    def batches(self) -> Iterator[tuple[str, bool]]:
        """Yield batch ids, each with whether the target has had the time to run and prune it."""
        seen: set[str] = set()
        # The index first: a batch that loses its first entry meanwhile has an object by then.
        for listed, in_source, in_target in self._list_both(keys.READY):
            if in_source and in_target:
                continue
            entry = keys.parse_entry(listed.key)
            if entry is None:
                continue
            if in_target:
                self.leftovers.append(ListedEntry(entry, listed.modified))
            if entry.batch_id not in seen:
                seen.add(entry.batch_id)
                yield entry.batch_id, self.may_be_pruned(listed)
        for listed in self.objects(keys.BATCHES):
            batch_id = keys.batch_id_of(listed.key)
            if batch_id and batch_id not in seen:
                yield batch_id, self.may_be_pruned(listed)

    def objects(self, prefix: str) -> Iterator[Listed]:
        """Yield the source's objects that the target lacks, or that changed since the last copy."""
        for listed, in_source, in_target in self._list_both(prefix):
            # Compare with the start of the last copy, not with the time of the target's object. The
            # source may have changed between that copy's read and its write.
            is_copied = in_target and listed.modified < self._copied_until
            if in_source and not is_copied:
                yield listed

    def may_be_pruned(self, listed: Listed) -> bool:
        """Return whether the target has had the time to run and prune an object of the source."""
        return listed.modified < min(self._copied_until, self._now - MIN_PRUNE_AGE)

    def _list_both(self, prefix: str) -> Iterator[tuple[Listed, bool, bool]]:
        """Yield each key of either side, and whether the source and the target have it."""
        source_rows = ((listed.key, "source", listed) for listed in walk(self._source, prefix))
        target_rows = ((listed.key, "target", listed) for listed in walk(self._target, prefix))
        for _, rows in groupby(heapq.merge(source_rows, target_rows), itemgetter(0)):
            by_side = {side: listed for _, side, listed in rows}
            listed = by_side.get("source") or by_side["target"]
            yield listed, "source" in by_side, "target" in by_side
