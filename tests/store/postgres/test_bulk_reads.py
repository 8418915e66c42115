"""Reading many rows with one statement."""

from contextlib import closing

import pytest

from buquet.store.abilities import abilities_of
from buquet.store.bulk_reads import MAX_BYTES_PER_READ, ObjectFilter
from buquet.store.postgres import PostgresStore
from buquet.store.postgres.arrays import bytea_array, text_array


@pytest.fixture
def requests():
    return []


@pytest.fixture
def store(url, requests):
    with closing(PostgresStore(url, on_request=requests.append)) as store:
        yield store


@pytest.mark.parametrize("values", [[], ["", "NULL", "é'\\\",{}"]])
def test_arrays_reach_the_server_unchanged(store, values):
    encoded = [value.encode() for value in values]
    query = "SELECT * FROM unnest($1::text[], $2::bytea[])"

    rows = store._request("get", lambda _: query, [text_array(values), bytea_array(encoded)])

    assert rows == [(value, value) for value in encoded]


def test_get_many_takes_one_statement_and_none_without_keys(store, requests):
    assert store.get_many(["no table yet"]) == {}
    store.put("a", b"\0")
    store.put("empty", b"")
    expected = {key: store.get(key) for key in ("a", "empty")}
    requests.clear()

    assert store.get_many([]) == {}
    assert store.get_many(["missing", "empty", "a", "a"]) == expected
    assert requests == ["get"]


def test_large_objects_are_fetched_as_they_are_needed(store, requests):
    half = MAX_BYTES_PER_READ // 2
    sizes = {"d": 3 * half, "c": half, "b": half, "a": 1}
    for key, size in sizes.items():
        store.put(key, bytes(size))
    requests.clear()

    found = abilities_of(store).bulk_reads.read(list(sizes))

    assert [len(requests) for _ in found] == [1, 2, 2, 3]
    assert {key: len(each.body) for key, each in store.get_many(list(sizes)).items()} == sizes


def test_get_many_calls_the_get_of_a_subclass(url):
    class Prefixed(PostgresStore):
        def get(self, key, **options):
            return super().get(f"app/{key}", **options)

    with closing(Prefixed(url)) as store:
        store.put("app/a", b"1")

        assert store.get_many(["a"])["a"].body == b"1"


@pytest.mark.parametrize(
    ("limit", "value"), [("MAX_ROWS_PER_SEARCH", 4), ("MAX_BYTES_PER_SEARCH", 20)]
)
def test_search_skips_objects_and_continues_at_its_limit(
    store, requests, monkeypatch, limit, value
):
    monkeypatch.setattr(f"buquet.store.postgres.bulk_reads.{limit}", value)
    for number in range(10):
        store.put(f"a/{number}", b"\0Yes\xff" if number % 4 == 0 else b"other")
    store.put("a0", b"yes")
    requests.clear()

    found = abilities_of(store).bulk_reads.search("a/", ObjectFilter(words=[[b"%", b"YES"]]))

    # The rows at which a statement stops are returned too.
    assert [each.key for each in found] == ["a/0", "a/3", "a/4", "a/7", "a/8"]
    assert requests == ["list"] * 3
