"""The conformance tests for stores.

Subclass `StoreConformance` where pytest finds it, and give it a `store` fixture:

```python
class TestMyStore(StoreConformance):
    @pytest.fixture
    def store(self):
        return MyStore()
```

The store may hold other keys; the tests use only those under a random prefix. If it should
survive a fork, also subclass `ForkConformance`.
"""

# ruff: noqa: D102, S101 -- these are tests: their names say it, and they assert

import multiprocessing
import secrets
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta

from buquet.clock import SystemClock
from buquet.errors import StoreError, StoreUnclear, StoreUnsuitable
from buquet.ledger.compare_and_set import Lost, put_if_unchanged
from buquet.store import Change, Conflict, Store, Stored, check_store
from buquet.store.base import COMMIT_TIME_LIMIT, PAGE, with_defaults

THREADS = 4  # some servers make contenders for one key wait for seconds

FORKED_CHILDREN = 8
READS_AFTER_FORK = 25
FORK_TIMEOUT_SECONDS = 60

KEYS_WITH_SPECIAL_CHARACTERS = [
    "a b",
    "a%2Fb",
    "a+b",
    "a=b&c?d#e",
    "a'b\"c",
    "a:b;c,d@e",
    "a<b>c&amp;",
    "a~b!c*(d)$",
    "a|b^c`d",  # no backslash: some servers take it for a slash
    "[a]{b}",
    "ä/ß/€",
    "任务",
    "🧺",
]


class StoreConformance:
    """Tests that pass on every store."""

    def test_an_object_comes_back_as_it_was_written(self, store: Store) -> None:
        key = new_key()

        etag = assert_written(store.put(key, b"\x00\xff body"))

        assert store.get(key) == Stored(b"\x00\xff body", etag)

    def test_an_empty_body_is_an_object(self, store: Store) -> None:
        key = new_key()

        store.put(key, b"")

        assert body_of(store, key) == b""

    def test_a_missing_object_is_none(self, store: Store) -> None:
        etag = assert_written(store.put(new_key(), b"1"))

        assert store.get(new_key()) is None
        assert store.get(new_key(), unless=etag) is None

    def test_an_object_is_not_read_again_while_it_has_the_etag_that_one_has(
        self, store: Store
    ) -> None:
        key = new_key()
        first = assert_written(store.put(key, b"1"))

        assert store.get(key, unless=first) is None

        second = assert_written(store.put(key, b"2"))
        assert store.get(key, unless=first) == Stored(b"2", second)

    def test_creating_refuses_what_exists(self, store: Store) -> None:
        key = new_key()
        store.put(key, b"mine", if_absent=True)

        assert store.put(key, b"theirs", if_absent=True) == Conflict()
        assert body_of(store, key) == b"mine"

    def test_what_was_deleted_can_be_created(self, store: Store) -> None:
        key = new_key()
        store.put(key, b"1", if_absent=True)
        store.delete([key])

        assert_written(store.put(key, b"2", if_absent=True))

    def test_updating_takes_the_etag_that_is_current(self, store: Store) -> None:
        key = new_key()
        first = assert_written(store.put(key, b"1"))

        second = assert_written(store.put(key, b"2", if_match=first))

        assert second != first
        assert body_of(store, key) == b"2"

    def test_updating_refuses_a_stale_etag(self, store: Store) -> None:
        key = new_key()
        first = assert_written(store.put(key, b"1"))
        store.put(key, b"2", if_match=first)

        assert store.put(key, b"3", if_match=first) == Conflict()
        assert body_of(store, key) == b"2"

    def test_updating_what_is_gone_is_a_lost_race(self, store: Store) -> None:
        key = new_key()
        etag = assert_written(store.put(key, b"1"))
        store.delete([key])

        assert store.put(key, b"2", if_match=etag) == Conflict()
        assert store.get(key) is None

    def test_writing_without_a_condition_replaces(self, store: Store) -> None:
        key = new_key()
        store.put(key, b"1")

        store.put(key, b"2")

        assert body_of(store, key) == b"2"

    def test_of_many_who_create_one_wins(self, store: Store) -> None:
        assert_one_wins(store, new_key(), None)

    def test_of_many_who_update_one_wins(self, store: Store) -> None:
        key = new_key()
        etag = assert_written(store.put(key, b"start"))

        assert_one_wins(store, key, etag)

    def test_no_update_is_lost_under_contention(self, store: Store) -> None:
        key = new_key()
        store.put(key, b"")

        at_once(lambda n: append(store, key, bytes([n])))

        assert sorted(body_of(store, key)) == list(range(THREADS))

    def test_deleting_what_is_missing_is_fine(self, store: Store) -> None:
        key = new_key()
        store.put(key, b"")

        store.delete([new_key(), key])
        store.delete([])

        assert store.get(key) is None

    def test_deleting_on_a_condition_leaves_what_has_changed(self, store: Store) -> None:
        key = new_key()
        first = assert_written(store.put(key, b"1"))
        second = assert_written(store.put(key, b"2"))

        store = with_defaults(store)
        if getattr(store.delete_if, "__func__", None) is Store.delete_if:
            # Only pruning needs the method, so a store may refuse, but it must keep the object.
            with suppress(StoreUnsuitable):
                store.delete_if(key, second)
                raise AssertionError("A store without delete_if must raise StoreUnsuitable.")
            assert body_of(store, key) == b"2"
            return

        assert not store.delete_if(key, first)
        assert body_of(store, key) == b"2"
        assert store.delete_if(key, second)
        assert store.get(key) is None
        assert not store.delete_if(key, second)

    def test_a_listing_has_the_keys_under_a_prefix_in_order(self, store: Store) -> None:
        prefix = new_key()
        # No "a-" beside "a/1": some servers sort part by part. Keys of buquet sort alike both ways.
        for name in ("b", "a/2", "a/1", "a0", "B"):
            store.put(f"{prefix}/{name}", b"")
        store.put(f"{prefix}0", b"")

        keys = [listed.key for listed in store.list(f"{prefix}/")]

        assert keys == [f"{prefix}/{name}" for name in ("B", "a/1", "a/2", "a0", "b")]

    def test_a_listing_goes_on_after_a_key(self, store: Store) -> None:
        prefix = new_key()
        for name in "abcd":
            store.put(f"{prefix}/{name}", b"")

        keys = [listed.key for listed in store.list(prefix, after=f"{prefix}/b", limit=1)]

        assert keys == [f"{prefix}/c"]

    def test_a_listing_may_start_after_a_key_that_is_not_there(self, store: Store) -> None:
        prefix = new_key()
        store.put(f"{prefix}/b", b"")

        assert [each.key for each in store.list(prefix, after=f"{prefix}/a")] == [f"{prefix}/b"]
        assert store.list(prefix, after=f"{prefix}/c") == []
        assert [each.key for each in store.list(prefix, after="!")] == [f"{prefix}/b"]

    def test_a_listing_keeps_to_its_prefix_wherever_it_starts(self, store: Store) -> None:
        top = new_key()
        for name in ("a/1", "a/2", "b/1", "c/1", "c/2"):
            store.put(f"{top}/{name}", b"")

        assert [each.key for each in store.list(f"{top}/b/", after=f"{top}/a/1")] == [f"{top}/b/1"]
        assert store.list(f"{top}/b/", after=f"{top}/c/1") == []

    def test_a_listing_tells_when_an_object_was_written(self, store: Store) -> None:
        key = new_key()
        store.put(key, b"")

        [listed] = store.list(key)

        assert abs(listed.modified - store.now()) < timedelta(minutes=1)

    def test_more_than_a_page_can_be_listed_in_order_and_deleted(self, store: Store) -> None:
        prefix = new_key()
        keys = [f"{prefix}/{n:04}" for n in range(PAGE + 5)]
        at_once(lambda n: [store.put(key, b"") for key in keys[n::THREADS]])

        first = [listed.key for listed in store.list(prefix)]
        second = [listed.key for listed in store.list(prefix, after=first[-1])]
        store.delete(keys)

        assert first + second == keys
        assert len(first) == PAGE
        assert store.list(prefix) == []

    def test_keys_may_have_odd_characters(self, store: Store) -> None:
        prefix = new_key()
        keys = sorted((f"{prefix}/{odd}" for odd in KEYS_WITH_SPECIAL_CHARACTERS), key=str.encode)
        for key in keys:
            store.put(key, key.encode())

        listed = [each.key for each in store.list(f"{prefix}/")]
        bodies = [body_of(store, key) for key in keys]
        after_the_first = [each.key for each in store.list(f"{prefix}/", after=keys[0])]
        store.delete(keys)

        assert listed == keys
        assert bodies == [key.encode() for key in keys]
        assert after_the_first == keys[1:]
        assert store.list(f"{prefix}/") == []

    def test_a_commit_writes_adds_and_drops(self, store: Store) -> None:
        prefix = new_key()
        store.put(f"{prefix}/ready/old", b"")
        change = new_change(
            store, f"{prefix}/batch", add=(f"{prefix}/ready/new",), drop=(f"{prefix}/ready/old",)
        )

        etag = assert_written(store.commit(change))
        with_defaults(store).flush()

        assert store.get(change.key) == Stored(change.body, etag)
        assert [each.key for each in store.list(f"{prefix}/ready")] == [f"{prefix}/ready/new"]

    def test_a_commit_updates_what_is_unchanged(self, store: Store) -> None:
        key = new_key()
        first = assert_written(store.commit(new_change(store, key, body=b"1")))

        assert_written(store.commit(new_change(store, key, body=b"2", if_match=first)))

        assert body_of(store, key) == b"2"

    def test_a_commit_that_meets_a_conflict_writes_nothing_and_drops_nothing(
        self, store: Store
    ) -> None:
        prefix = new_key()
        store.put(f"{prefix}/batch", b"theirs")
        store.put(f"{prefix}/ready/old", b"")

        outcome = store.commit(
            new_change(store, f"{prefix}/batch", drop=(f"{prefix}/ready/old",), body=b"mine")
        )
        with_defaults(store).flush()

        assert outcome == Conflict()
        assert body_of(store, f"{prefix}/batch") == b"theirs"
        assert [each.key for each in store.list(f"{prefix}/ready")] == [f"{prefix}/ready/old"]

    def test_a_commit_may_add_more_than_one_entry(self, store: Store) -> None:
        prefix = new_key()
        entries = (f"{prefix}/ready/1", f"{prefix}/ended/2")

        store.commit(new_change(store, f"{prefix}/batch", add=entries))

        assert all(store.get(key) for key in entries)

    def test_several_commits_are_each_on_their_own_condition(self, store: Store) -> None:
        prefix = new_key()
        store.put(f"{prefix}/b", b"theirs")
        changes = [new_change(store, f"{prefix}/{name}", body=b"mine") for name in "abc"]

        first, second, third = commit_all(store, changes)

        assert isinstance(first, str)
        assert second == Conflict()
        assert isinstance(third, str)
        bodies = [body_of(store, f"{prefix}/{name}") for name in "abc"]
        assert bodies == [b"mine", b"theirs", b"mine"]

    def test_of_several_commits_one_that_is_unconditional_replaces_what_is_there(
        self, store: Store
    ) -> None:
        key = new_key()
        store.put(key, b"old")
        begun = store.clock.monotonic()

        commit_all(store, [Change(key, b"new", None, is_conditional=False, begun=begun)])

        assert body_of(store, key) == b"new"

    def test_a_commit_that_took_too_long_is_given_up(self, store: Store) -> None:
        key = new_key()
        begun = store.clock.monotonic() - COMMIT_TIME_LIMIT - 1

        assert store.commit(Change(key, b"late", None, begun=begun)) == Conflict()
        assert store.get(key) is None

    def test_the_time_is_aware_and_close_to_the_clock(self, store: Store) -> None:
        store.put(new_key(), b"")

        now = store.now()

        assert now.utcoffset() == timedelta(0)
        assert abs(now - store.clock.now()) < timedelta(seconds=30)

    def test_a_closed_store_can_be_used_again(self, store: Store) -> None:
        key = new_key()
        store.put(key, b"1")

        with_defaults(store).close()

        assert body_of(store, key) == b"1"

    def test_the_store_proves_itself(self, store: Store) -> None:
        check_store(store)


class ForkConformance:
    """A test for stores that are used before and after a fork, as under `gunicorn --preload`."""

    def test_forked_children_read_what_they_ask_for(self, store: Store) -> None:
        own_key, *keys = (new_key() for _ in range(1 + FORKED_CHILDREN))
        for key in (own_key, *keys):
            store.put(key, key.encode())

        def read(key: str) -> None:
            for _ in range(READS_AFTER_FORK):
                assert body_of(store, key) == key.encode()

        forking = multiprocessing.get_context("fork")
        children = [forking.Process(target=read, args=(key,), daemon=True) for key in keys]
        for child in children:
            child.start()
        clock = SystemClock()
        end = clock.monotonic() + FORK_TIMEOUT_SECONDS
        for child in children:
            child.join(max(end - clock.monotonic(), 0))
            child.kill()  # it may wait for a response that another child has taken

        assert [child.exitcode for child in children] == [0] * FORKED_CHILDREN
        read(own_key)


def new_key() -> str:
    """Return a key that no other test uses."""
    return f"conformance/{secrets.token_hex(8)}"


def new_change(
    store: Store,
    key: str,
    *,
    body: bytes = b"{}",
    if_match: str | None = None,
    add: tuple[str, ...] = (),
    drop: tuple[str, ...] = (),
) -> Change:
    """Return a `Change` for `Store.commit`, whose time limit starts now."""
    return Change(key, body, if_match, add, drop, begun=store.clock.monotonic())


def commit_all(store: Store, changes: list[Change]) -> list[str | Conflict]:
    """Commit several changes, and raise any store error among their outcomes."""
    pairs = zip(changes, with_defaults(store).commit_many(changes), strict=True)
    return [_resend_if_unclear(store, change, outcome) for change, outcome in pairs]


def _resend_if_unclear(
    store: Store, change: Change, outcome: str | Conflict | StoreError
) -> str | Conflict:
    """Send a change again if its outcome was unclear, as a queue would.

    This is needed because MinIO may close the connection after a conflict.
    """
    if isinstance(outcome, StoreUnclear):
        outcome = store.commit(change)
        stored = store.get(change.key)
        return stored.etag if stored and stored.body == change.body else outcome
    if isinstance(outcome, StoreError):
        raise outcome
    return outcome


def assert_written(outcome: str | Conflict) -> str:
    """Assert that a write succeeded, and return its etag."""
    assert isinstance(outcome, str), "The write was refused."
    return outcome


def assert_one_wins(store: Store, key: str, etag: str | None) -> None:
    """Let threads race to write an object, and assert that exactly one of them does."""
    outcomes = at_once(lambda n: compete(store, key, str(n).encode(), etag))

    winners = [n for n, outcome in enumerate(outcomes) if isinstance(outcome, str)]
    assert len(winners) == 1
    assert body_of(store, key) == str(winners[0]).encode()


def body_of(store: Store, key: str) -> bytes:
    """Return the body of an object that must exist."""
    stored = store.get(key)
    assert stored is not None, f"There is no object {key!r}."
    return stored.body


def compete(store: Store, key: str, body: bytes, etag: str | None) -> str | Lost[Stored]:
    """Write as a queue does, which reads the object after an error: Ceph's losers get a 500."""
    return put_if_unchanged(store, key, body, expected=etag, tries=lambda most, **_: range(most))


def append(store: Store, key: str, mark: bytes) -> None:
    """Append a mark to an object, retrying after each lost race."""
    while (stored := store.get(key)) and mark not in stored.body:
        if isinstance(compete(store, key, stored.body + mark, stored.etag), str):
            return


def at_once[T](act: Callable[[int], T], threads: int = THREADS) -> list[T]:
    """Call a function in parallel threads. Return the results, or raise the first error."""
    barrier = threading.Barrier(threads)

    def run(n: int) -> T:
        barrier.wait()
        return act(n)

    with ThreadPoolExecutor(threads) as pool:
        return list(pool.map(run, range(threads)))
