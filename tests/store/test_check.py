import threading
from queue import SimpleQueue
from typing import Any

import pytest

from buquet.errors import StoreAccessDenied, StoreUnclear, StoreUnsuitable
from buquet.store import (
    Conflict,
    Listed,
    MemoryStore,
    Store,
    Stored,
    check_deleting,
    check_store,
)
from buquet.store import check as checks
from tests.support.broken_stores import RevivesWhatWasDeleted, WritesAfterItsTest
from tests.support.stub import Answer, Stub, error, listing, written


class CreatesOverWhatExists(MemoryStore):
    def put(self, key: str, body: bytes, **condition: Any) -> str | Conflict:
        return super().put(key, body, **condition | {"if_absent": False})


class UpdatesOverWhatChanged(MemoryStore):
    def put(self, key: str, body: bytes, **condition: Any) -> str | Conflict:
        return super().put(key, body, **condition | {"if_match": None})


class RefusesEveryCondition(MemoryStore):
    def put(self, key: str, body: bytes, **condition: Any) -> str | Conflict:
        return Conflict() if any(condition.values()) else super().put(key, body)


class RefusesTheEtagsThatItGives(MemoryStore):
    def put(self, key: str, body: bytes, **condition: Any) -> str | Conflict:
        return Conflict() if condition.get("if_match") else super().put(key, body, **condition)


class InvertsIfNoneMatch(MemoryStore):
    def put(self, key: str, body: bytes, **condition: Any) -> str | Conflict:
        if condition.get("if_absent") and self.get(key) is None:
            return Conflict()
        return super().put(key, body, **condition | {"if_absent": False})


@pytest.mark.parametrize(
    ("store", "what_came"),
    [
        (RefusesTheEtagsThatItGives(), "refused to update an object although its etag matched"),
        (InvertsIfNoneMatch(), "refused to create"),
        (CreatesOverWhatExists(), "overwrote an existing object on a create-only write"),
        (UpdatesOverWhatChanged(), "accepted an outdated etag"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_failed_check_describes_what_the_store_did(store: Store, what_came: str) -> None:
    with pytest.raises(StoreUnsuitable, match=what_came):
        check_store(store)


class ReadsWhatWas(MemoryStore):
    def get(self, key: str, *, unless: str | None = None) -> Stored | None:
        stored = super().get(key, unless=unless)
        return stored and Stored(b"1", stored.etag)


class ReadsNothing(MemoryStore):
    def __init__(self) -> None:
        super().__init__()
        self.is_checking = False

    def put(self, key: str, body: bytes, **condition: Any) -> str | Conflict:
        self.is_checking = False
        outcome = super().put(key, body, **condition)
        self.is_checking = True
        return outcome

    def get(self, key: str, *, unless: str | None = None) -> Stored | None:
        return None if self.is_checking else super().get(key, unless=unless)


class ListsLate(MemoryStore):
    def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> list[Listed]:
        return []


class ReadsThroughACache(MemoryStore):
    def __init__(self) -> None:
        super().__init__()
        self.cached: dict[str, Stored] = {}

    def put(self, key: str, body: bytes, **condition: Any) -> str | Conflict:
        cached, self.cached = self.cached, {}  # the store itself knows better
        try:
            return super().put(key, body, **condition)
        finally:
            self.cached = cached

    def get(self, key: str, *, unless: str | None = None) -> Stored | None:
        stored = super().get(key, unless=unless)
        return self.cached.setdefault(key, stored) if stored else None


class ListsThroughACache(MemoryStore):
    def __init__(self) -> None:
        super().__init__()
        self.cached: dict[str, list[Listed]] = {}

    def list(self, prefix: str, *, after: str = "", limit: int = 1000) -> list[Listed]:
        return self.cached.setdefault(prefix, super().list(prefix, after=after, limit=limit))


@pytest.mark.parametrize(
    ("store", "feature"),
    [
        (CreatesOverWhatExists(), "If-None-Match"),
        (UpdatesOverWhatChanged(), "If-Match"),
        (RefusesEveryCondition(), "If-None-Match"),
        (ReadsWhatWas(), "reading"),
        (ReadsNothing(), "reading"),
        (ReadsThroughACache(), "reading"),
        (ListsLate(), "listing"),
        (ListsThroughACache(), "listing"),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, MemoryStore) else value,
)
def test_a_store_that_does_not_keep_to_the_rules_is_refused(
    store: MemoryStore, feature: str
) -> None:
    with pytest.raises(StoreUnsuitable) as caught:
        check_store(store)

    assert feature in caught.value.feature
    assert MemoryStore.list(store, "") == []


def test_a_good_store_is_left_as_it_was(store: Store) -> None:
    check_store(store)

    assert store.list("") == []


def test_a_store_without_conditional_writes_is_refused() -> None:
    with pytest.raises(StoreUnsuitable, match="conditional writes"):
        check_store(Stub(listing(), error(501, "NotImplemented")).store())


def test_a_store_that_denies_access_says_so() -> None:
    with pytest.raises(StoreAccessDenied):
        check_store(Stub(error(403, "AccessDenied")).store())


class DeletesTwice(MemoryStore):
    """The answer to each delete is lost, so it is sent again."""

    def delete_if(self, key: str, etag: str) -> bool:
        super().delete_if(key, etag)
        return super().delete_if(key, etag)


class NeverDeletes(MemoryStore):
    def delete_if(self, key: str, etag: str) -> bool:
        return False


def test_a_store_that_deletes_is_suitable_though_an_answer_is_lost() -> None:
    check_deleting(DeletesTwice())

    with pytest.raises(StoreUnsuitable, match="did not delete an object although its etag matched"):
        check_deleting(NeverDeletes())


class Glitching(MemoryStore):
    """Has a fault at some of its writes, which are counted from 1."""

    def __init__(self, fault, *numbers):
        super().__init__()
        self.fault, self.numbers, self.writes = fault, numbers, 0

    def put(self, key, body, **condition):
        self.writes += 1
        fault = self.fault if self.writes in self.numbers else None
        if fault in ("sent twice", "response lost"):
            super().put(key, body, **condition)
        if fault in ("request lost", "response lost"):
            raise StoreUnclear("The connection was closed.")
        if fault == "refused" and condition:
            return Conflict()
        return super().put(key, body, **({} if fault == "condition ignored" else condition))


@pytest.mark.parametrize("fault", ["sent twice", "request lost", "response lost", "refused"])
@pytest.mark.parametrize(
    ("check", "number"),
    [*((check_store, n) for n in (1, 2, 3, 4)), (check_deleting, 1), (check_deleting, 2)],
)
def test_one_fault_of_the_network_does_not_fail_a_check(check, number, fault):
    store = Glitching(fault, number)

    check(store)

    assert store.list("") == []


def test_a_proxy_may_send_every_write_twice():
    check_store(Glitching("sent twice", *range(100)))


@pytest.mark.parametrize("number", [2, 4])
def test_a_store_that_ignores_a_condition_once_gets_no_second_chance(number):
    with pytest.raises(StoreUnsuitable):
        check_store(Glitching("condition ignored", number))


def test_a_store_that_updates_missing_objects_runs_tasks_but_is_not_pruned():
    store = RevivesWhatWasDeleted()

    check_store(store)
    with pytest.raises(StoreUnsuitable, match="created a missing object"):
        check_deleting(store)

    assert store.list("") == []


@pytest.mark.parametrize("store", [CreatesOverWhatExists(), RefusesTheEtagsThatItGives()])
def test_a_store_that_fails_as_ceph_does_with_versions_names_versioning(store):
    with pytest.raises(StoreUnsuitable, match="versioning"):
        check_store(store)


def test_a_store_that_reads_from_a_cache_does_not_name_versioning():
    with pytest.raises(StoreUnsuitable) as caught:
        check_store(ReadsThroughACache())

    assert "versioning" not in str(caught.value)


@pytest.fixture
def _patient_races(monkeypatch):
    """On a busy machine, a writer may be late without waiting for the store."""
    monkeypatch.setattr(checks, "RACE_SECONDS", 60)


@pytest.mark.usefixtures("_patient_races")
@pytest.mark.parametrize("condition", ["if_absent", "if_match"])
def test_only_race_check_detects_non_atomic_conditional_writes(condition):
    store = WritesAfterItsTest(condition)

    check_store(store)
    with pytest.raises(StoreUnsuitable, match="competing writes"):
        checks.check_races(store)

    assert store.list("") == []


def test_a_good_store_passes_the_races_and_is_left_as_it_was(store):
    checks.check_races(store)

    assert store.list("") == []


def test_race_check_does_not_wait_for_stalled_losers(monkeypatch):
    monkeypatch.setattr(checks, "RACE_SECONDS", 0.01)
    is_over, answers = threading.Event(), SimpleQueue()

    class Queueing(MemoryStore):
        def put(self, key, body, **condition):
            if condition["if_absent"]:
                return super().put(key, body)
            is_over.wait(30)
            answers.put(super().put(key, body, **condition))
            return Conflict()

    store = Queueing()

    checks.check_races(store)
    is_over.set()

    assert [answers.get(timeout=30) for _ in range(checks.RACERS)] == [Conflict()] * 4
    assert store.list("") == []


@pytest.mark.long
@pytest.mark.usefixtures("_patient_races")
def test_the_races_take_few_requests(moto):
    sent = []

    checks.check_races(moto.store(on_request=sent.append))

    assert sent.count("delete") == 2
    assert len(sent) <= 30


@pytest.mark.parametrize("fault", ["sent twice", "request lost", "response lost", "refused"])
@pytest.mark.parametrize("numbers", [[1], [2], [18], range(2, 100)], ids=str)
def test_faults_of_the_network_do_not_fail_a_race(fault, numbers):
    store = Glitching(fault, *numbers)

    checks.check_races(store)

    assert store.list("") == []


@pytest.mark.usefixtures("_patient_races")
@pytest.mark.parametrize(
    "refusal",
    [error(429, "TooManyRequests"), error(500, "UnknownError"), error(409, "Conflict")],
    ids=lambda answer: answer.status,
)
def test_a_writer_that_is_turned_away_has_lost_the_race_and_does_not_try_again(refusal):
    stub = Stub()
    answers = {"PUT": refusal, "DELETE": Answer(204)}
    stub.choose = lambda request: answers[request.method] if stub.requests[1:] else written()

    checks.check_races(stub.store())

    assert len(stub.requests) == 23
    assert stub.clock.slept == []
