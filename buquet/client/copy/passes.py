"""Copies a queue in one pass, and compares both sides in another."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable
from datetime import timedelta
from functools import partial
from itertools import chain
from typing import Any, cast

from attrs import define, evolve, field

from buquet.client.copy.batches import BatchCopier
from buquet.client.copy.differences import Differences
from buquet.client.copy.records import RecordCopier
from buquet.clock import EPOCH
from buquet.concurrency.fan_out import act_on_each
from buquet.core import codec, keys
from buquet.core.copies import CopyRecord, Verdict
from buquet.ledger.ledger import Ledger
from buquet.ledger.shared_records import read_record
from buquet.pickles import public
from buquet.store import Change, Conflict, Store, check_store
from buquet.store.base import StoreProxy
from buquet.store.location import require_separate, url_of

logger = logging.getLogger(__name__)

REMOTE_THREADS = 16

WRITE_TIME_TOLERANCE = timedelta(seconds=5)
"""How long before it can be read an object may have got its modification time."""


@public
@define(kw_only=True)
class CopyReport:
    """The result of a copy, or of its dry run. Its lists have keys of objects, and pauses."""

    objects: int = 0
    """How many objects were written."""
    bytes: int = 0
    behind: int = 0
    """How many objects the source has changed during the copy. The next copy brings them."""
    newer: list[str] = field(factory=list)
    """The target has changed or added these, or the source has pruned them. They stay."""
    conflicts: list[str] = field(factory=list)
    """Both sides have changed these. The target keeps its version, and lacks the source's."""
    errors: list[str] = field(factory=list)
    """These could not be read or written. The log has the details."""


def copy_queue(
    source: Ledger, target: Ledger, *, is_dry: bool, on_progress: Callable[[int], object]
) -> CopyReport:
    """Copy a queue, and then compare both sides. See `Queue.copy_to`."""
    require_separate(source.store, target.store)
    if not is_dry:
        check_store(target.store)
    last, _ = read_record(
        target.store,
        keys.LAST_COPY,
        partial(codec.decode, kind=CopyRecord),
        partial(logger.warning, "The copy compares every object: %s"),
    )
    if last is None or last.source != url_of(source.store):
        last = CopyRecord(source=url_of(source.store))
    report, record = _copy_once(source, target, last, on_progress, is_dry=is_dry)
    if not is_dry:
        # After a problem, the next copy looks at the same objects again.
        problems = {*report.conflicts, *report.errors}
        versions = {key: each for key, each in record.versions.items() if key not in problems} | {
            key: each for key, each in last.versions.items() if key in problems
        }
        saved = evolve(last, versions=versions, attempts=()) if problems else record
        target.store.put(keys.LAST_COPY, codec.encode_record(saved))
        target.control.request_rescan()
        report.behind = _copy_once(source, target, record, int, is_dry=True)[0].objects
    return report


def _copy_once(
    source: Ledger,
    target: Ledger,
    last: CopyRecord,
    on_progress: Callable[[int], object],
    *,
    is_dry: bool,
) -> tuple[CopyReport, CopyRecord]:
    """Copy whatever differs. Return the report, and the record for the next copy."""
    report, now = CopyReport(), source.now()
    counted = cast(Store, _CountingStore(target.store, report, is_dry))
    store, target = target.store, Ledger(counted, by=target.by, chance=target.rng)
    records = RecordCopier(source, target, last)
    if not is_dry and records.versions != last.versions:
        attempts = (*last.attempts, records.versions)
        store.put(keys.LAST_COPY, codec.encode_record(evolve(last, attempts=attempts)))
    rescans = records.control.rescans
    copied_until = last.complete_until if last.rescans == rescans else EPOCH
    differences = Differences(source.store, target.store, now, copied_until)
    is_local = source.store.shares_commits and target.store.shares_commits
    in_parallel = partial(act_on_each, name="copy", threads=1 if is_local else REMOTE_THREADS)
    batches = BatchCopier(source, target, is_dry)
    found: dict[Verdict, set[str]] = {
        Verdict.NEWER: set(),
        Verdict.CONFLICT: set(),
        Verdict.ERROR: set(),
    }
    for key, verdict in chain(
        records.copy_control(),  # first, so that no paused task starts in the target
        in_parallel(records.copy_limit, differences.objects(keys.LIMITS)),
        chain.from_iterable(
            in_parallel(lambda each: [*batches.copy(*each)], differences.batches())
        ),
        records.copy_schedules(),  # last, since a schedule says up to when its runs are stored
    ):
        found.get(verdict, set()).add(key)
        on_progress(1)
    list(in_parallel(batches.delete_if_stale, differences.leftovers))
    report.newer, report.conflicts, report.errors = map(sorted, found.values())
    return report, CopyRecord(
        source=last.source,
        rescans=rescans,
        complete_until=now - WRITE_TIME_TOLERANCE,
        versions=records.versions,
    )


@define
class _CountingStore(StoreProxy):
    """Counts the writes to a store in a report. If it is dry, it does not make them."""

    _store: Store
    _report: CopyReport
    _is_dry: bool
    _lock: threading.Lock = field(factory=threading.Lock)

    def put(self, key: str, body: bytes, **conditions: Any) -> str | Conflict:
        return self._count(self._is_dry or self._store.put(key, body, **conditions), 1, body)

    def commit(self, change: Change) -> str | Conflict:
        answer = self._is_dry or self._store.commit(change)
        return self._count(answer, 1 + len(change.add), change.body)

    def delete(self, keys: Iterable[str]) -> None:
        self._store.delete([] if self._is_dry else keys)

    def _count(self, answer: str | Conflict | bool, objects: int, body: bytes) -> str | Conflict:
        if isinstance(answer, Conflict):
            return answer
        with self._lock:
            self._report.objects += objects
            self._report.bytes += len(body)
        return str(answer)
