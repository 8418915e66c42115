"""Saves the schedules that an app declares, and finds stored ones that it no longer declares."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence

from attrs import evolve, frozen

from buquet.client import hints
from buquet.client.queue import Queue
from buquet.client.schedules import MAX_SCHEDULE_WRITE_TRIES, Periodic
from buquet.concurrency.fan_out import act_on_each
from buquet.core import keys
from buquet.core.owners import CONFIG_FILE_OWNER, Owner, fingerprint
from buquet.core.schedule import Schedule
from buquet.errors import DamagedObject, StoreError, StoreUnavailable
from buquet.ledger.schedule_records import ScheduleRecords

logger = logging.getLogger(__name__)

OwnerAndSchedules = tuple[Owner, Sequence[Periodic]]


@frozen
class SyncReport:
    """The schedules that a sync has saved and deleted."""

    saved: list[Schedule]
    deleted: list[str]


def sync_schedules(queue: Queue, given: Sequence[OwnerAndSchedules], *, prune: bool) -> SyncReport:
    """Save the declared schedules, and warn about stored ones that are no longer declared.

    With `prune`, delete those instead.
    """
    saved: list[Schedule] = []
    owners: list[Owner] = []
    for owner, schedules in given:
        is_code = owner.name != CONFIG_FILE_OWNER
        own = _save_all(queue, schedules, is_code=is_code)
        marks = {each.name: fingerprint(each) for each in own if each.is_declared == is_code}
        owners.append(evolve(owner, declared=marks))
        saved += own
    try:
        found = _record_owners(queue, owners, saved)
    except StoreError as error:
        if prune:
            raise
        logger.warning("Could not look for orphaned schedules: %s", error)
        found = []
    if prune:
        for name in found:
            queue.schedules.delete(name, missing_ok=True)
    elif found:
        logger.warning("%s", describe_undeclared(found))
    return SyncReport(saved, found if prune else [])


def undeclared_schedules(queue: Queue, schedules: Iterable[Schedule]) -> list[str]:
    """Return the names of the schedules that their apps no longer declared at the last sync."""
    owners = _schedule_records(queue).read_owners()[0].owners
    return [each.name for each in schedules if any(owner.has_dropped(each) for owner in owners)]


def describe_undeclared(names: Iterable[str]) -> str:
    """Return a message that lists schedules no longer declared, and says how to delete them."""
    return (
        f"These schedules are still stored, but no longer declared: {', '.join(names)}. "
        f"Delete them with `{hints.program()} schedule sync --prune`."
    )


def _save_all(queue: Queue, schedules: Sequence[Periodic], *, is_code: bool) -> list[Schedule]:
    def save(given: Periodic) -> Schedule | None:
        if not is_code:
            return queue.schedules.save(given.name, given.task_type, given.input, **given.options)
        try:
            return queue.schedules.declare(given)
        except DamagedObject as error:
            logger.warning("Schedule %s was not saved: %s", given.name, error)
            return None

    return list(filter(None, act_on_each(save, schedules, name="declare")))


def _record_owners(queue: Queue, owners: Sequence[Owner], saved: Sequence[Schedule]) -> list[str]:
    """Record which registry or file declares which schedules.

    Return the names of the stored schedules that these owners no longer declare.
    """
    if not owners or not (saved or queue.ledger.control.read().has_schedules):
        return []
    records = _schedule_records(queue)
    known = {keys.schedule_key(schedule.name) for schedule in saved}
    unknown = [each for each in records.listed() if each.key not in known]
    others = [each.schedule for each in act_on_each(records.current, unknown, name="sync") if each]
    served: set[str] = set()
    if others:
        live = [record for record in queue.workers() if not record.is_lapsed_at(queue.now())]
        served = {task_type for record in live for task_type in record.task_types}
    for _ in queue.ledger.tries(MAX_SCHEDULE_WRITE_TRIES):
        old, etag = records.read_owners()
        new = old
        found: set[str] = set()
        for owner in _merge_by_name(owners):
            new, recorded = new.with_deploy(owner, others, served)
            found.update(recorded.dropped)
        if new == old or records.write_owners(new, etag):
            return sorted(found)
    raise StoreUnavailable("Other processes keep syncing schedules. Try again.")


def _merge_by_name(owners: Iterable[Owner]) -> Iterable[Owner]:
    """Merge the owners that have the same name, since only one per name can be stored."""
    found: dict[str, Owner] = {}
    for owner in owners:
        first = found.get(owner.name, owner)
        types = tuple(sorted({*first.task_types, *owner.task_types}))
        declared = {**first.declared, **owner.declared}
        found[owner.name] = evolve(first, task_types=types, declared=declared)
    return found.values()


def _schedule_records(queue: Queue) -> ScheduleRecords:
    return ScheduleRecords(queue.store, queue.ledger.tries)
