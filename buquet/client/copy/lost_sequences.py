"""`LostSequences`: restores ordered tasks to a queue that has begun their key's sequence anew.

The two sequences can't be joined: their batches share ids, and the target's tasks may have run. So
none of the source's batches is copied, and its unfinished tasks are appended as new tasks.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import datetime

from attrs import define, field

from buquet.client.submit import append
from buquet.clock import EPOCH
from buquet.core import keys, sequences
from buquet.core.copies import Verdict, has_begun_anew
from buquet.core.model import Batch, Task
from buquet.core.times import parse_time, rfc3339
from buquet.errors import DamagedObject
from buquet.ledger.ledger import Ledger
from buquet.ledger.reader import SINGLE_BATCH_ERRORS
from buquet.store import Listed, walk


@define
class LostSequences:
    """Appends the unfinished tasks of sequences that the target has lost. Threads can share it."""

    _source: Ledger
    _target: Ledger
    _may_be_pruned: Callable[[Listed], bool]
    """Whether an earlier copy has brought an object, long enough ago for a prune."""
    appended_until: dict[str, str]
    """See `CopyRecord.appended_until`. It grows during the pass."""
    counts: dict[str, int] = field(factory=dict, init=False)
    """How many tasks this pass has appended, by order key."""
    _verdicts: dict[str, Verdict | None] = field(factory=dict, init=False)

    def restore(self, batch: Batch) -> Verdict | None:
        """Restore an ordered batch's whole sequence. Return None if its batches must be copied."""
        prefix = sequences.shared_prefix(batch.id)
        if prefix not in self._verdicts:
            self._verdicts[prefix] = self._restore(prefix)
        return self._verdicts[prefix]

    def _restore(self, prefix: str) -> Verdict | None:
        try:
            found = self._lost_tasks(prefix)
        except DamagedObject:  # the other batches may still be worth copying
            return None
        if found is None:
            return None
        unfinished, missing = found
        try:
            self._append(missing)
        except SINGLE_BATCH_ERRORS as error:
            self._source.log_skipped(missing[0].batch_id, error)
            return Verdict.ERROR
        if unfinished:
            self.appended_until[prefix] = rfc3339(max(task.created_at for task in unfinished))
        return Verdict.NEWER

    def _lost_tasks(self, prefix: str) -> tuple[list[Task], list[Task]] | None:
        """Return a lost sequence's unfinished tasks, and those yet to be appended; else None."""
        if prefix not in self.appended_until and not self._has_later_tasks(prefix):
            return None  # as in every backup
        listed = _listing(self._source, prefix)
        ours = list(_batches(self._source, listed))
        theirs = list(_batches(self._target, _listing(self._target, prefix)))
        unfinished = [task for batch in ours for task in batch.unfinished]
        their_tasks = [task for batch in theirs for task in batch.tasks]
        done = self._count_appended(prefix, unfinished, their_tasks)
        if not done and not (has_begun_anew(ours, theirs) and self._may_renumber(ours, listed)):
            return None
        # A producer may have repeated a submit that the target didn't know.
        held = {task.extra.get(append.UNIQUE_KEY) for task in their_tasks} - {None}
        rest = unfinished[done:]
        return unfinished, [task for task in rest if task.extra.get(append.UNIQUE_KEY) not in held]

    def _has_later_tasks(self, prefix: str) -> bool:
        """Return whether the target's sequence ends with a later task than the source's."""
        theirs = _last_submit(self._target, prefix)
        return theirs > EPOCH and theirs > _last_submit(self._source, prefix)

    def _count_appended(self, prefix: str, tasks: Sequence[Task], theirs: Iterable[Task]) -> int:
        """Return how many of these tasks earlier copies have appended. Some may be pruned."""
        recorded = self.appended_until.get(prefix)
        until = parse_time(recorded) if recorded else EPOCH
        origins = {task.extra.get(append.ORIGIN) for task in theirs}
        counts = (
            count
            for count, task in enumerate(tasks, 1)
            if task.created_at <= until or append.origin_of(task) in origins
        )
        return max(counts, default=0)

    def _may_renumber(self, batches: Sequence[Batch], listed: Iterable[Listed]) -> bool:
        """Return whether new ids would neither strand a dependent nor revive a pruned task."""
        unfinished_keys = {keys.batch_key(batch.id) for batch in batches if batch.unfinished}
        if any(self._may_be_pruned(each) for each in listed if each.key in unfinished_keys):
            return False
        ids = [task.id for batch in batches if batch.marks for task in batch.tasks]
        return all(task.status.is_final for task in self._source.dependencies.on(ids))

    def _append(self, originals: Sequence[Task]) -> None:
        done = 0
        while chunk := originals[done : done + sequences.MAX_TASKS_PER_BATCH]:
            items = [append.Restored.of(self._source.fill(task)) for task in chunk]
            while items:
                stored = len(append.store(self._target, items))
                items = items[stored:]
                done += stored
                self.counts[chunk[0].order_key or ""] = done


def _listing(ledger: Ledger, prefix: str) -> list[Listed]:
    """List a sequence from its first batch to its last."""
    return list(walk(ledger.store, keys.BATCHES + prefix))[::-1]


def _batches(ledger: Ledger, listed: Iterable[Listed]) -> Iterator[Batch]:
    return filter(None, (ledger.batch(keys.batch_id_of(each.key) or "") for each in listed))


def _last_submit(ledger: Ledger, prefix: str) -> datetime:
    last = next(_batches(ledger, ledger.store.list(keys.BATCHES + prefix, limit=1)), None)
    return last.tasks[-1].created_at if last else EPOCH
