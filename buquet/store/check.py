"""Checks that a store has the features that buquet needs to be safe."""

import secrets
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import suppress
from functools import partial

from buquet.concurrency.threads import call_in_thread
from buquet.errors import StoreError, StoreUnclear, StoreUnsuitable
from buquet.store.base import Conflict, Store, Stored
from buquet.store.patience import without_retries

PREFIX = "locks/check-"

CREATE_FEATURE = "creating only what does not exist (If-None-Match: *)"
UPDATE_FEATURE = "updating only what is unchanged (If-Match)"
WRITE_FEATURES = (CREATE_FEATURE, UPDATE_FEATURE)

DELETE_FEATURE = "deleting only what is unchanged (If-Match)"
UPDATE_EXISTING_FEATURE = "updating only what exists (If-Match)"

TRIES = 5
"""How often a check runs, each time on a new key, if the network may have caused its failure."""

RACERS = 4
UPDATE_RACES = 4

RACE_SECONDS = 1.0
"""How long a race to update waits for its writers. SeaweedFS keeps losers waiting for seconds."""


class _UnexpectedRefusal(Exception):
    """Raised if the store refuses a conditional request although its condition held.

    Its arguments are the feature that was being checked, and a description of the problem.
    """


def check_store(store: Store) -> None:
    """Write, list and delete one object, and check that the store honours conditions.

    Some stores accept the conditional headers and ignore them. On such a store, two workers could
    claim the same task.

    Raises:
        StoreUnsuitable: if the check fails. The exception names the missing feature.
        StoreError: if the store can't be used at all.
    """
    _run_with_retries(store, _check_writes_and_reads)


def recheck_conditions(store: Store) -> StoreUnsuitable | None:
    """Repeat `check_store`, and return its error if the store no longer honours conditions.

    An outage or a stale read may pass, so neither counts.
    """
    try:
        check_store(store)
    except StoreError as error:
        if isinstance(error, StoreUnsuitable) and error.feature in WRITE_FEATURES:
            return error
    return None


def check_races(store: Store) -> None:
    """Raise `StoreUnsuitable` if two writers win a race to update or to create an object.

    That happens where a store tests a condition, and writes a moment later.
    """
    _run_with_retries(store, _check_races)


def check_deleting(store: Store) -> None:
    """Check that the store has the features that pruning needs.

    Raises:
        StoreUnsuitable: if a feature is missing.
        StoreError: if the store can't be used at all.
    """
    check_conditional_deletes(store)
    check_update_needs_object(store)


def check_conditional_deletes(store: Store) -> None:
    """Raise `StoreUnsuitable` unless the store honours the condition of a delete."""
    _run_with_retries(store, _check_delete)


def check_update_needs_object(store: Store) -> None:
    """Raise `StoreUnsuitable` if a conditional update of a missing object creates it.

    On such a store, a delayed write could bring back a deleted object.
    """
    _run_with_retries(store, _check_update_of_missing)


def lists_past_deleted_keys(store: Store) -> bool:
    """Return whether a listing finds a key that follows more deleted keys than its limit.

    In a bucket with versions, SeaweedFS 4.18 counts delete markers toward the limit, and then
    reports the end of the listing.
    """
    prefix = f"{PREFIX}{secrets.token_hex(8)}-"
    *deleted_keys, kept_key = (f"{prefix}{number}" for number in range(4))
    for key in deleted_keys:
        store.put(key, b"1")
        store.delete([key])
    store.put(kept_key, b"1")
    try:
        return [listed.key for listed in store.list(prefix, limit=1)] == [kept_key]
    finally:
        store.delete([kept_key])


def _check_races(store: Store, key: str) -> None:
    etag = _put(store, key, b"1", if_match=None)
    for _ in range(UPDATE_RACES):
        etag = _race(store, key, etag, RACE_SECONDS)
        if etag is None:  # the store makes writers queue, so more races would only take long
            return
    _run_once(store, _race)  # without a time limit, or a late writer would leave an object behind


def _race(
    store: Store, key: str, etag: str | None = None, seconds: float | None = None
) -> str | None:
    """Let writers compete. Return the object's etag, or None if one has no answer in time."""
    put = partial(_put_once, store, key, etag)
    writers = [call_in_thread(put, secrets.token_bytes(8), name="race") for _ in range(RACERS)]
    done, waiting = wait(writers, seconds)
    answers = [writer.result() for writer in done]
    won = [answer for answer in answers if isinstance(answer, str)]
    problem = f"let {len(won)} of {RACERS} competing writes win, so tasks would run twice"
    _require(len(won) <= 1, UPDATE_FEATURE if etag else CREATE_FEATURE, problem)
    if waiting:
        return None
    return won[0] if won else etag


def _put_once(store: Store, key: str, etag: str | None, body: bytes) -> str | Conflict:
    """Write without retries. An error counts as a lost race: Ceph sends 500, and R2 429."""
    try:
        return without_retries(partial(store.put, key, body, if_match=etag, if_absent=not etag))
    except StoreError:
        return Conflict()


def _check_delete(store: Store, key: str) -> None:
    outdated_etag = _put(store, key, b"1", if_match=None)
    etag = _put(store, key, b"2", if_match=outdated_etag)
    if outdated_etag is None or etag is None:
        raise _UnexpectedRefusal(UPDATE_FEATURE, "refused a write although its condition held")
    is_gone = store.delete_if(key, outdated_etag) or store.get(key) is None
    _require(not is_gone, DELETE_FEATURE, "deleted an object with an outdated etag")
    # If an answer is lost, the delete is sent again, and finds nothing.
    if not (store.delete_if(key, etag) or store.get(key) is None):
        raise _UnexpectedRefusal(
            DELETE_FEATURE, "did not delete an object although its etag matched"
        )


def _check_update_of_missing(store: Store, key: str) -> None:
    # The etag is another object's, since a store may be unable to parse an invented one.
    etag = str(store.put(key, b"1"))
    _run_once(store, partial(_require_refused_update, etag=etag))


def _require_refused_update(store: Store, key: str, *, etag: str) -> None:
    is_refused = _put(store, key, b"1", if_match=etag) is None
    _require(is_refused, UPDATE_EXISTING_FEATURE, "created a missing object in spite of If-Match")


def _check_writes_and_reads(store: Store, key: str) -> None:
    store.list(key)  # primes any cache in between, so that stale answers show below
    first = _put(store, key, b"1", if_match=None)
    if first is None:
        raise _UnexpectedRefusal(CREATE_FEATURE, "refused to create a new object")
    # The read after this refusal also replaces the connection, which MinIO closes without notice.
    over = _put(store, key, b"2", if_match=None)
    _require(over is None, CREATE_FEATURE, "overwrote an existing object on a create-only write")
    second = _put(store, key, b"3", if_match=first)
    if second is None:
        raise _UnexpectedRefusal(
            UPDATE_FEATURE, "refused to update an object although its etag matched"
        )
    late = store.put(key, b"4", if_match=first)
    _require(late == Conflict(), UPDATE_FEATURE, "accepted an outdated etag")
    is_read = store.get(key) == Stored(b"3", second)
    _require(
        is_read, "reading what was just written", "returned an older object, perhaps from a cache"
    )
    is_listed = [listed.key for listed in store.list(key)] == [key]
    _require(is_listed, "listing what was just written", "returned an older listing")


def _put(store: Store, key: str, body: bytes, *, if_match: str | None) -> str | None:
    """Create or update an object; return its etag, or None if the write had no effect."""
    etag = store.put(key, body, if_match=if_match, if_absent=if_match is None)
    if isinstance(etag, str):
        return etag
    stored = store.get(key)  # a write that a proxy sends twice loses against its own first copy
    return stored.etag if stored and stored.body == body else None


def _run_with_retries(store: Store, check: Callable[[Store, str], None]) -> None:
    """Run a check of the store, and repeat it after an unclear write or an unexpected refusal.

    The network can cause both. A store that ignores a condition fails the check at once.
    """
    for _ in range(TRIES - 1):
        with suppress(_UnexpectedRefusal, StoreUnclear):
            _run_once(store, check)
            return
    try:
        _run_once(store, check)
    except _UnexpectedRefusal as refused:
        raise _unsuitable(*refused.args) from None


def _run_once(store: Store, check: Callable[[Store, str], object]) -> None:
    key = f"{PREFIX}{secrets.token_hex(8)}"
    try:
        check(store, key)
    except BaseException:
        with suppress(StoreError):  # the first error matters more
            store.delete([key])
        raise
    store.delete([key])


def _require(condition: bool, feature: str, problem: str) -> None:
    if not condition:
        raise _unsuitable(feature, problem)


def _unsuitable(feature: str, problem: str) -> StoreUnsuitable:
    advice = "Use another store, or a newer version of it."
    if feature in WRITE_FEATURES:
        advice += " If the bucket has versioning, try one without: on Ceph, it breaks conditions."
    return StoreUnsuitable(feature, f"It {problem}. {advice}")
