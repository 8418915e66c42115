"""Tracks which app declares each schedule, and which schedules it has stopped declaring."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

from attrs import evolve, field, frozen

from buquet.core import keys, payload
from buquet.core.schedule import Schedule

CONFIG_FILE_OWNER = "configuration file"
"""The `Owner.name` of schedules that come from a configuration file."""


@frozen(kw_only=True)
class Owner:
    """A registry or a configuration file that declares schedules."""

    name: str
    folder: str = ""
    task_types: tuple[str, ...] = ()
    declared: Mapping[str, str] = field(factory=dict)
    """The schedules that this owner declares: a digest of each (see `fingerprint`), by name."""
    dropped: Mapping[str, str] = field(factory=dict)
    """The schedules that this owner no longer declares: a digest of each (see `fingerprint`), by
    name."""
    modules: Mapping[str, str] = field(factory=dict)
    """The module whose import declared each of those schedules, by name. An empty string means that
    every worker of the app declares the schedule."""
    extra: Mapping[str, Any] = field(factory=dict, repr=False)

    def is_later_deploy_of(self, old: Owner, served: Collection[str]) -> bool:
        """Return whether this owner is a later deploy of the app `old`.

        An equal name is not enough, since many apps have a module `tasks`. The two must also share
        a task type or their folder. Many containers use `/app`, so the folder counts only if none
        of the old task types is in `served`, the types that live workers run.
        """
        if self.name == CONFIG_FILE_OWNER:
            # It may schedule the tasks of any app, so types prove nothing.
            is_related = self.folder == old.folder or self.declared.items() & old.declared.items()
            return old.name == CONFIG_FILE_OWNER and bool(is_related)
        types = set(old.task_types)
        is_in_its_place = self.folder == old.folder and types.isdisjoint(served)
        return self.name == old.name and (is_in_its_place or not types.isdisjoint(self.task_types))

    def has_dropped(self, schedule: Schedule) -> bool:
        """Return whether this owner stopped declaring the schedule, and nobody changed it since."""
        return self.dropped.get(schedule.name) == fingerprint(schedule)

    def has_removed(self, schedule: Schedule, is_left_out: Callable[[str], bool]) -> bool:
        """Return whether a dropped schedule is gone from the code, and not just from this process.

        `is_left_out` says whether a module still exists, but wasn't imported.
        """
        if not (schedule.is_declared and self.has_dropped(schedule)):
            return False
        if schedule.name in self.modules:
            return not is_left_out(self.modules[schedule.name])
        return schedule.task_type in self.task_types


@frozen
class Owners:
    """The stored record of which apps and configuration files declare a queue's schedules."""

    owners: tuple[Owner, ...] = ()
    extra: Mapping[str, Any] = field(factory=dict, repr=False)

    def with_deploy(
        self, new: Owner, others: Sequence[Schedule], served: Collection[str]
    ) -> tuple[Owners, Owner]:
        """Return this record updated for a deploy of the app `new`, and the app's updated `Owner`.

        The `dropped` of that owner has the schedules that the app declared before and no longer
        does. The app takes its schedules over from any earlier owner. `others` are the stored
        schedules that it does not declare, and `served` the task types of live workers.
        """
        mine = [each for each in self.owners if new.is_later_deploy_of(each, served)]
        before = _fingerprints_by_name(mine)
        owned = _fingerprints_by_name(self.owners)
        dropped = {}
        for schedule in others:
            mark = fingerprint(schedule)
            was_mine = before.get(schedule.name) == mark
            # The schedule may have been stored before owners were recorded.
            lacks_owner = schedule.is_declared and schedule.name not in owned
            if was_mine or (lacks_owner and schedule.task_type in new.task_types):
                dropped[schedule.name] = mark
        modules = _modules_of(dropped, new, mine) | dict(new.modules)
        new = evolve(new, dropped=dropped, modules=modules, extra=mine[0].extra if mine else {})
        rest = (_without_schedules(each, new.declared) for each in self.owners if each not in mine)
        kept = [each for each in (*rest, new) if each.declared or each.dropped]
        kept.sort(key=lambda each: (each.name, each.folder, each.task_types))
        return evolve(self, owners=tuple(kept)), new


def fingerprint(schedule: Schedule) -> str:
    """Return a digest of a schedule's task, its timing, and whether code declared it."""
    parts = [schedule.is_declared, schedule.task_type, schedule.input, schedule.rhythm]
    return keys.derived_batch_id(payload.canonical(parts))


def _fingerprints_by_name(owners: Iterable[Owner]) -> dict[str, str]:
    found: dict[str, str] = {}
    for owner in owners:
        found.update(owner.declared)
        found.update(owner.dropped)
    return found


def _modules_of(names: Collection[str], new: Owner, earlier: Iterable[Owner]) -> dict[str, str]:
    """Return the modules that declared these schedules in earlier deploys of the app `new`."""
    found: dict[str, str] = {}
    for owner in earlier:
        # Without a shared type, it may be another app in `/app`, whose workers aren't running.
        if not set(owner.task_types).isdisjoint(new.task_types):
            found.update(owner.modules)
    return {name: module for name, module in found.items() if name in names}


def _without_schedules(owner: Owner, names: Collection[str]) -> Owner:
    declared = {name: mark for name, mark in owner.declared.items() if name not in names}
    dropped = {name: mark for name, mark in owner.dropped.items() if name not in names}
    modules = {name: module for name, module in owner.modules.items() if name not in names}
    return evolve(owner, declared=declared, dropped=dropped, modules=modules)
