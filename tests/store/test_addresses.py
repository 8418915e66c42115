"""A store has one address, however a process connects to it."""

import pytest

from buquet.store import open_store
from buquet.store.names import address_of

POSTGRESQL = "postgresql://127.0.0.1/shop"


def address(url, **options):
    store = open_store(url, **options)
    try:
        return address_of(store)
    finally:
        store.close()


@pytest.mark.parametrize(
    "url",
    ["postgres://web:secret@127.0.0.1:5432/shop", f"{POSTGRESQL}?sslmode=require&password=secret"],
)
def test_a_login_is_not_part_of_an_address(url):
    assert address(url) == address(POSTGRESQL) == POSTGRESQL


@pytest.mark.parametrize("url", [f"{POSTGRESQL}?table=other", "postgresql://127.0.0.1:5433/shop"])
def test_another_table_or_port_has_another_address(url):
    assert address(url) != address(POSTGRESQL)


def test_a_bucket_of_the_same_name_on_another_server_has_another_address(monkeypatch):
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_EC2_METADATA_DISABLED"):
        monkeypatch.setenv(name, "true")
    endpoints = ["http://127.0.0.1:1", "http://127.0.0.1:2"]

    assert len({address("s3://shop", endpoint_url=endpoint) for endpoint in endpoints}) == 2


@pytest.mark.no_wine
def test_a_link_to_a_file_has_the_files_address(tmp_path):
    (tmp_path / "link.db").symlink_to(tmp_path / "queue.db")

    assert address(f"sqlite:///{tmp_path}/link.db") == address(f"sqlite:///{tmp_path}/queue.db")
