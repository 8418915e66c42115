"""Checks how a bucket's lifecycle rules affect a queue."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from attrs import frozen

from buquet.core import keys
from buquet.core.payload import PAYLOAD_LIMIT
from buquet.store.s3.store import MISSING_KEY

Rule = dict[str, Any]

FINISHED = (keys.BATCHES, keys.PAYLOADS, keys.ENDED)
"""The prefixes that hold finished tasks. A rule may expire them, but only all alike."""

KEPT = (keys.SCHEDULES, keys.CONTROL, MISSING_KEY)
"""The keys that must never expire."""

DELETED = (keys.READY, *FINISHED)
WRITTEN = (*DELETED, keys.WORKERS, keys.SCHEDULES, keys.LIMITS, "locks/")

LARGEST_OBJECT = PAYLOAD_LIMIT
"""A rule that applies only to larger objects can't affect a queue."""

ARCHIVES = ("GLACIER", "DEEP_ARCHIVE")
"""The storage classes whose objects can't be read until they are restored."""


@frozen
class Rules:
    """The enabled rules of a bucket, as S3 gives them, and the prefix of a queue."""

    rules: tuple[Rule, ...]
    prefix: str

    def losses(self) -> Iterator[str]:
        """Yield a message for each way in which the rules keep tasks from ever starting."""
        if names := _names(self._affecting([keys.READY], _expires)):
            yield f"A rule deletes tasks that have not started: {names}. Limit it to other keys."
        yield from self._archiving([keys.READY])

    def risks(self) -> Iterator[str]:
        """Yield a message for each lesser harm that the rules do."""
        yield from self._archiving([*WRITTEN, *KEPT])
        for place in KEPT:
            if names := _names(self._affecting([place], _expires)):
                yield f"A rule deletes {place}, which must stay: {names}. Limit it to other keys."
        ages = {
            place: min(map(_age, self._affecting([place], _expires)), default=math.inf)
            for place in FINISHED
        }
        first = min(ages, key=ages.__getitem__)
        if longer := ", ".join(place for place in FINISHED if ages[place] > ages[first]):
            yield (
                f"A rule deletes objects under {first} and leaves those under {longer}, which "
                "belong to the same tasks. Put the same rule on all three, or use buquet prune."
            )

    def leftovers(self, versioning: str) -> Iterator[str]:
        """Yield a message if old versions, and one if delete markers, are never removed."""
        if versioning == "Enabled" and (folders := self._uncovered(WRITTEN, _removes_versions)):
            yield (
                f"The bucket keeps old versions forever under {folders}. Add a lifecycle rule with "
                "NoncurrentVersionExpiration."
            )
        if folders := self._uncovered(DELETED, _removes_markers):
            yield (
                f"The bucket keeps delete markers forever under {folders}, and they slow down "
                "listings. Add a lifecycle rule with ExpiredObjectDeleteMarker."
            )

    def _archiving(self, places: Iterable[str]) -> Iterator[str]:
        for rule in self._affecting(places, _archive):
            yield (
                f"A rule moves objects of this queue to {_archive(rule)}, where they can't be "
                f"read: {_names([rule])}. Limit it to other keys."
            )

    def _affecting(self, places: Iterable[str], does: Callable[[Rule], object]) -> list[Rule]:
        """Return the rules whose action applies to any object under these prefixes."""
        starts = [self.prefix + place for place in places]
        return [
            rule
            for rule in self.rules
            if does(rule)
            and _filter(rule).get("ObjectSizeGreaterThan", 0) < LARGEST_OBJECT
            and (own := _prefix(rule)) is not None
            and any(start.startswith(own) or own.startswith(start) for start in starts)
        ]

    def _uncovered(self, places: Iterable[str], does: Callable[[Rule], object]) -> str:
        """Name the prefixes under which no rule applies the action to every object."""
        whole = [rule for rule in self.rules if does(rule) and not _is_by_size(rule)]
        covered = tuple(own for own in map(_prefix, whole) if own is not None)
        return ", ".join(each for each in places if not (self.prefix + each).startswith(covered))


def _names(rules: Iterable[Rule]) -> str:
    return ", ".join(str(rule.get("ID", "unnamed")) for rule in rules)


def _filter(rule: Rule) -> Any:
    terms = rule.get("Filter") or {}
    return terms.get("And", terms)


def _prefix(rule: Rule) -> str | None:
    """Return the prefix of a rule; None if it needs a tag, since buquet tags nothing."""
    terms = _filter(rule)
    if terms.get("Tag") or terms.get("Tags"):
        return None
    return str(terms.get("Prefix", rule.get("Prefix", "")))


def _is_by_size(rule: Rule) -> bool:
    return any(map(_filter(rule).get, ("ObjectSizeGreaterThan", "ObjectSizeLessThan")))


def _expires(rule: Rule) -> bool:
    """Return whether a rule expires current objects, and not just delete markers."""
    expiration = rule.get("Expiration", {})
    return bool(expiration.get("Days") or expiration.get("Date"))


def _age(rule: Rule) -> float:
    """Return after how many days a rule expires objects. From a date on, it spares none."""
    return float(rule["Expiration"].get("Days") or 0)


def _archive(rule: Rule) -> str | None:
    classes = (each.get("StorageClass") for each in rule.get("Transitions", ()))
    return next((str(each) for each in classes if each in ARCHIVES), None)


def _removes_versions(rule: Rule) -> bool:
    """A rule that keeps some versions of each key keeps nearly all: most keys are written once."""
    action = rule.get("NoncurrentVersionExpiration")
    return bool(action and not action.get("NewerNoncurrentVersions"))


def _removes_markers(rule: Rule) -> bool:
    """Return whether a rule removes delete markers. Rules that expire objects by age do too."""
    return any(map(rule.get("Expiration", {}).get, ("ExpiredObjectDeleteMarker", "Days")))
