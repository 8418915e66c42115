"""A SQLite library that lacks something is named as the cause, and not the file."""

import sqlite3

import pytest

from buquet import StoreUnsuitable, connect
from buquet.store.sqlite.compact import compact
from buquet.store.sqlite.errors import to_store_error
from tests.docs.reading import ROOT

ACTS = {
    "write": lambda path: connect(path=path).submit("job"),
    "read": lambda path: connect(path=path).stats(),
    "compact": compact,
}


@pytest.mark.parametrize("act", ACTS.values(), ids=ACTS)
@pytest.mark.parametrize("version", [(3, 7, 17), (3, 19, 3), (3, 23, 1)])
def test_a_library_that_is_too_old_is_refused_by_its_version(tmp_path, monkeypatch, version, act):
    with connect(path=tmp_path / "queue.db") as queue:
        queue.submit("job")
    monkeypatch.setattr(sqlite3, "sqlite_version_info", version)

    with pytest.raises(StoreUnsuitable, match=r"3\.24 or newer") as caught:
        act(tmp_path / "queue.db")

    assert ".".join(map(str, version)) in str(caught.value)
    assert "another file" not in str(caught.value)


def test_the_documented_lowest_version_is_accepted(tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 24, 0))

    with connect(path=tmp_path / "queue.db") as queue:
        assert queue.get(queue.submit("job").id).status == "pending"

    assert "SQLite 3.24 or newer" in (ROOT / "docs" / "sqlite.md").read_text("utf-8")


@pytest.mark.parametrize("text", ["no such function: json_valid", "no such table: json_each"])
def test_a_library_without_json_functions_is_named(tmp_path, text):
    error = sqlite3.OperationalError(text)
    error.sqlite_errorcode = sqlite3.SQLITE_ERROR

    said = str(to_store_error(error, tmp_path / "queue.db"))

    assert "JSON functions" in said
    assert "another file" not in said
