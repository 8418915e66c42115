"""Commits changes in groups, on a remote store that has transactions."""

import math
from collections.abc import Callable, Sequence

from attrs import define

from buquet.errors import StoreError, StoreUnavailable, StoreUnclear
from buquet.store.base import COMMIT_TIME_LIMIT, Change, Conflict
from buquet.store.bucket import BucketStore

Answer = str | Conflict | StoreError

MAX_GROUP_CHANGES = 100
MAX_GROUP_BYTES = 2**20
"""A larger change is sent alone."""

JOURNAL_CHECK_SECONDS = 5.0
"""The pause between two tries to read or write the journal's start."""


@define(eq=False)
class CommitGroups:
    """Sends each group as one transaction, together with the journal's record."""

    _store: BucketStore
    _transact: Callable[[Sequence[Change]], Sequence[str | Conflict]]
    """Atomically makes the changes whose conditions hold. No two of them have a key in common."""
    _check_journal_at: float = -math.inf

    def commit(self, change: Change) -> str | Conflict:
        """Make one change, as `Store.commit` does."""
        return self._send([change])[0]

    def commit_many(self, changes: Sequence[Change]) -> list[Answer]:
        """Make several changes, as `Store.commit_many` does."""
        answers: list[Answer] = []
        for group in _split(changes):
            self._send_or_split(group, answers)
        return answers

    def _send_or_split(self, group: Sequence[Change], answers: list[Answer]) -> None:
        """Append a group's answers. If the server refuses it, try its changes one by one."""
        if _is_outage(answers):  # each further request would wait for its own timeout
            answers += [answers[-1]] * len(group)
            return
        try:
            answers += self._send(group)
        except StoreError as error:
            if len(group) > 1 and _is_refusal(error):
                for change in group:
                    self._send_or_split([change], answers)
            else:
                answers += [error] * len(group)

    def _send(self, group: Sequence[Change]) -> list[str | Conflict]:
        journal = self._store.entry_journal
        dropped = [key for change in group for key in change.drop]
        records = journal.changes_to_record(dropped) if dropped else []
        now = self._store.clock.monotonic()
        timely = {each.key: each for each in group if now - each.begun <= COMMIT_TIME_LIMIT}
        answers = self._transact([*timely.values(), *records]) if timely else []
        # Without the pause, all threads of a new worker would do this at the same time.
        if records and now >= self._check_journal_at:
            self._check_journal_at = now + JOURNAL_CHECK_SECONDS
            journal.ensure_start()
        answer_by_key = dict(zip(timely, answers, strict=False))
        return [answer_by_key.get(change.key) or Conflict() for change in group]


def _split(changes: Sequence[Change]) -> list[list[Change]]:
    """Split changes into groups of bounded size, in which no key occurs twice."""
    groups: list[list[Change]] = []
    group: list[Change] = []
    group_keys: set[str] = set()
    size = 0
    for change in changes:
        keys = {change.key, *change.add, *change.drop}
        is_full = len(group) >= MAX_GROUP_CHANGES or size + len(change.body) > MAX_GROUP_BYTES
        if group and (is_full or keys & group_keys):
            groups.append(group)
            group = []
            group_keys = set()
            size = 0
        group.append(change)
        group_keys |= keys
        size += len(change.body)
    if group:
        groups.append(group)
    return groups


def _is_refusal(error: StoreError) -> bool:
    """Return whether the server has rolled a group back, perhaps because of a single change."""
    is_unanswered = isinstance(error, StoreUnavailable) and not error.code
    return not (is_unanswered or isinstance(error, StoreUnclear))


def _is_outage(answers: Sequence[Answer]) -> bool:
    """Return whether the last two changes found the store unavailable. One may be a locked row."""
    return sum(isinstance(answer, StoreUnavailable) for answer in answers[-2:]) == 2
