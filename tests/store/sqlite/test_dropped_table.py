"""An open store treats a dropped table as an empty queue, as a new process would."""

from buquet.store.sqlite.time_index import SELECT_TIME_INDEX
from tests.store.sqlite.files import query


def test_reads_find_nothing_and_a_write_creates_the_table_again(sqlite_store):
    sqlite_store.put("old", b"1")
    query(sqlite_store.path, "DROP TABLE buquet_objects")

    assert sqlite_store.get("old") is None
    assert not query(sqlite_store.path, "SELECT name FROM sqlite_master")
    sqlite_store.put("new", b"2")
    assert [each.key for each in sqlite_store.list("")] == ["new"]
    assert query(sqlite_store.path, SELECT_TIME_INDEX)
