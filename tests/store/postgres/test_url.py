"""PostgreSQL URLs, and the errors that need no server."""

import sys
import traceback

import pytest

from buquet import ConfigurationError, StoreUnavailable, connect
from buquet.store.names import url_of
from buquet.store.postgres.url import parse_url
from tests.support.ports import refusing_port


def test_other_parameters_go_to_libpq():
    target = parse_url("postgres://ann@db:6432/shop?sslmode=require&table=jobs.mail&options=-c%20a")

    assert (target.table, target.max_connections) == ("jobs.mail", 4)
    assert target.libpq_parameters == {
        "user": "ann",
        "host": "db",
        "port": "6432",
        "dbname": "shop",
        "sslmode": "require",
        "options": "-c a",
    }


@pytest.mark.parametrize(
    "scheme",
    ["postgresql+psycopg2", "postgres+pg8000", "postgresql+psycopg_async", "postgis", "psql"],
)
def test_the_schemes_of_sqlalchemy_and_django_are_accepted(scheme):
    store = connect(f"{scheme}://ann:hunter2@db/shop").store

    assert store.client is connect("postgresql://ann:hunter2@db/shop").store.client
    assert url_of(store) == f"{scheme}://…@db/shop"


@pytest.mark.parametrize(
    ("written", "options"),
    [
        ("-csearch_path=x,y", "-csearch_path=x,y"),
        ("-c search_path=x", "-c search_path=x"),
        ("-c%20search_path%3Dx", "-c search_path=x"),
        ("-c+search_path%3Dx+-c+timezone%3DGMT%2B3", "-c search_path=x -c timezone=GMT+3"),
        ("-cjit%3Doff+--search_path%3Dx", "-cjit=off --search_path=x"),
        ("-ctimezone%3DGMT+3", "-ctimezone=GMT+3"),
        ("-c%20timezone%3DGMT+3", "-c timezone=GMT+3"),
    ],
)
def test_options_may_be_written_as_for_sqlalchemy_or_libpq(written, options):
    parameters = parse_url(f"postgres://db/shop?options={written}&password=a+b").libpq_parameters

    assert (parameters["options"], parameters["password"]) == (options, "a+b")


@pytest.mark.parametrize(
    ("written", "password"), [("a@b", "a@b"), ("a%40b%2F", "a@b/"), ("a=b?c#", "a=b?c#")]
)
def test_a_password_may_have_special_characters(written, password):
    target = parse_url(f"postgresql://ann:{written}@db/shop")

    assert target.libpq_parameters["password"] == password
    assert (target.libpq_parameters["host"], target.table) == ("db", "buquet")


@pytest.mark.parametrize(
    "table",
    ["", "a;DROP%20TABLE%20b", 'a"b', "a%22b", "a%0A", "a.b.c", "1a", "Mail", "{table}", "a" * 64],
)
def test_a_table_name_that_is_not_a_plain_identifier_is_refused(table):
    with pytest.raises(ConfigurationError, match="Invalid table name"):
        connect(f"postgres://db/shop?table={table}")


@pytest.mark.parametrize(
    ("rest", "problem"),
    [
        ("ann:top/hunter2@db/shop", "percent-encode"),
        ("ann:hunter2%zz@db/shop", "percent-encode"),
        ("ann:hunter2%ff@db/shop", "percent-encode"),
        ("ann:hunter2@[::1/shop", "percent-encode"),
        ("ann:hunter2@db/shop\n", "one line"),
        ("db/shop?password=top&hunter2", "percent-encode"),
        ("db?password=top@hunter2", "percent-encode"),
        ("ann:hunter2@db/shop?sslmode=require?table=mail", "with &"),
        ("ann:hunter2@db/shop?options=-csearch_path=x?table=mail", "with &"),
        ("ann:hunter2@db/shop?tabel=mail", "parameter 'tabel'"),
        ("ann:hunter2@db/shop?max_connections=1", "max_connections must"),
    ],
)
def test_a_malformed_url_is_refused_without_showing_its_password(rest, problem):
    with pytest.raises(ConfigurationError, match=problem) as caught:
        connect(f"postgres://{rest}")

    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


def test_an_unreachable_server_fails_a_submit_without_showing_the_password():
    with refusing_port() as port:
        queue = connect(f"postgres://ann:hunter2@127.0.0.1:{port}/shop", give_up_after=0.05)
        with queue, pytest.raises(StoreUnavailable) as caught:
            queue.submit("mail")

    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


def test_a_missing_extra_is_named(monkeypatch):
    for name in [each for each in sys.modules if each.startswith("buquet") and ".postgres" in each]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "psycopg", None)

    with pytest.raises(ConfigurationError, match=r"pip install '\.\[postgres\]'"):
        connect("postgres://postgres:postgres@db/shop")
