"""Checks how a bucket's lifecycle rules affect a queue."""

import math
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from attrs import frozen

from buquet.client import hints
from buquet.core import keys
from buquet.core.payload import MAX_PAYLOAD_BYTES
from buquet.store.bucket import CLOCK_PROBE_KEY
from buquet.store.journal import JOURNAL

Rule = dict[str, Any]
RulePredicate = Callable[[Rule], object]

FINISHED_TASK_PREFIXES = (keys.BATCHES, keys.PAYLOADS, keys.ENDED)
"""The key prefixes that hold the data of finished tasks. A lifecycle rule that deletes objects
under one of them must do so under all, at the same age."""

NEVER_EXPIRE_PREFIXES = (keys.SCHEDULES, keys.CONTROL, CLOCK_PROBE_KEY)
"""The keys that must never expire."""

PREFIXES_WITH_DELETES = (keys.READY, *FINISHED_TASK_PREFIXES, JOURNAL)
PREFIXES_WITH_WRITES = (*PREFIXES_WITH_DELETES, keys.WORKERS, keys.SCHEDULES, keys.LIMITS, "locks/")

LARGEST_OBJECT_BYTES = MAX_PAYLOAD_BYTES
"""The size of a queue's largest object. Lifecycle rules for larger objects don't affect it."""

MAX_VERSION_DAYS = 7
"""How long old versions may stay. A shared limit gets up to 214,000 a day, and AWS throttles a
bucket in which an object has millions."""

ARCHIVE_CLASSES = ("GLACIER", "DEEP_ARCHIVE")
"""The storage classes whose objects can't be read until they are restored."""


@frozen
class LifecycleRules:
    """A bucket's enabled lifecycle rules, as S3 returns them, and a queue's key prefix."""

    rules: tuple[Rule, ...]
    prefix: str

    def failure_messages(self) -> Iterator[str]:
        """Yield a message for each rule that can keep tasks from ever starting."""
        if names := _rule_names(self._rules_affecting([keys.READY], _expires_objects)):
            yield f"A rule deletes tasks that have not started: {names}. Limit it to other keys."
        yield from self._archiving_warnings([keys.READY])

    def warnings(self) -> Iterator[str]:
        """Yield a message for each rule that can delete or archive objects that the queue needs.

        Rules that keep tasks from starting are more serious: `failure_messages` reports those.
        """
        yield from self._archiving_warnings([*PREFIXES_WITH_WRITES, *NEVER_EXPIRE_PREFIXES])
        for place in NEVER_EXPIRE_PREFIXES:
            if names := _rule_names(self._rules_affecting([place], _expires_objects)):
                yield f"A rule deletes {place}, which must stay: {names}. Limit it to other keys."
        ages = {place: self._expiry_days(place) for place in FINISHED_TASK_PREFIXES}
        first = min(ages, key=ages.__getitem__)
        longer = ", ".join(place for place in FINISHED_TASK_PREFIXES if ages[place] > ages[first])
        if longer:
            yield (
                f"A rule deletes objects under {first} and leaves those under {longer}, which "
                "belong to the same tasks. Put the same rule on all three, or use "
                f"{hints.program()} prune."
            )
        elif ages[first] < math.inf and self._expiry_days(JOURNAL) == math.inf:
            yield f"A rule deletes finished tasks, but {JOURNAL} grows for ever. Put it there too."

    def versioning_warnings(self, versioning: str) -> Iterator[str]:
        """Yield a warning each if old object versions or S3 delete markers pile up."""
        folders = self._prefixes_without_rule(PREFIXES_WITH_WRITES, _removes_versions)
        if versioning == "Enabled" and folders:
            yield (
                f"The bucket keeps old versions for over a week under {folders}, and they can slow "
                "down writes. Add a lifecycle rule with a NoncurrentVersionExpiration of one day."
            )
        if folders := self._prefixes_without_rule(PREFIXES_WITH_DELETES, _removes_delete_markers):
            yield (
                f"The bucket keeps delete markers forever under {folders}, and they slow down "
                "listings. Add a lifecycle rule with ExpiredObjectDeleteMarker."
            )

    def _expiry_days(self, place: str) -> float:
        """Return the lowest age at which objects under a prefix expire; 0 for a rule by date."""
        rules = self._rules_affecting([place], _expires_objects)
        return min((rule["Expiration"].get("Days") or 0 for rule in rules), default=math.inf)

    def _archiving_warnings(self, places: Iterable[str]) -> Iterator[str]:
        for rule in self._rules_affecting(places, _archive_class):
            yield (
                f"A rule moves objects of this queue to {_archive_class(rule)}, where they can't "
                f"be read: {_rule_names([rule])}. Limit it to other keys."
            )

    def _rules_affecting(self, places: Iterable[str], has_action: RulePredicate) -> list[Rule]:
        """Return the rules that pass `has_action` and can match an object under these prefixes."""
        starts = [self.prefix + place for place in places]
        return [rule for rule in self.rules if has_action(rule) and _can_match(rule, starts)]

    def _prefixes_without_rule(self, places: Iterable[str], has_action: RulePredicate) -> str:
        """Return the prefixes that no rule with the wanted action fully covers, comma-separated."""
        whole = [rule for rule in self.rules if has_action(rule) and not _filters_by_size(rule)]
        covered = tuple(own for own in map(_rule_prefix, whole) if own is not None)
        return ", ".join(each for each in places if not (self.prefix + each).startswith(covered))


def _can_match(rule: Rule, starts: Iterable[str]) -> bool:
    """Return whether a rule can match a queue's object whose key has one of these starts."""
    if _filter_conditions(rule).get("ObjectSizeGreaterThan", 0) >= LARGEST_OBJECT_BYTES:
        return False
    prefix = _rule_prefix(rule)
    if prefix is None:
        return False
    return any(start.startswith(prefix) or prefix.startswith(start) for start in starts)


def _rule_names(rules: Iterable[Rule]) -> str:
    return ", ".join(str(rule.get("ID", "unnamed")) for rule in rules)


def _filter_conditions(rule: Rule) -> Any:
    terms = rule.get("Filter") or {}
    return terms.get("And", terms)


def _rule_prefix(rule: Rule) -> str | None:
    """Return the key prefix of a rule; None if the rule matches only tagged objects.

    buquet tags no objects, so such a rule never affects a queue.
    """
    terms = _filter_conditions(rule)
    if terms.get("Tag") or terms.get("Tags"):
        return None
    return str(terms.get("Prefix", rule.get("Prefix", "")))


def _filters_by_size(rule: Rule) -> bool:
    return any(map(_filter_conditions(rule).get, ("ObjectSizeGreaterThan", "ObjectSizeLessThan")))


def _expires_objects(rule: Rule) -> bool:
    """Return whether a rule expires current objects, and not just delete markers."""
    expiration = rule.get("Expiration", {})
    return bool(expiration.get("Days") or expiration.get("Date"))


def _archive_class(rule: Rule) -> str | None:
    classes = (each.get("StorageClass") for each in rule.get("Transitions", ()))
    return next((str(each) for each in classes if each in ARCHIVE_CLASSES), None)


def _removes_versions(rule: Rule) -> bool:
    """Return whether a rule removes all old versions of objects, and soon enough.

    A rule that retains even one version per object does not count, since it keeps nearly all data.
    """
    action = rule.get("NoncurrentVersionExpiration", {})
    is_soon = action.get("NoncurrentDays", math.inf) <= MAX_VERSION_DAYS
    return is_soon and not action.get("NewerNoncurrentVersions")


def _removes_delete_markers(rule: Rule) -> bool:
    """Return whether a rule removes S3 delete markers, as any rule that expires by age does."""
    return any(map(rule.get("Expiration", {}).get, ("ExpiredObjectDeleteMarker", "Days")))
