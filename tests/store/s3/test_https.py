"""Our own clients load the CA bundle once, through attributes that botocore does not document.

moto closes each connection after its response, so every request here opens a new one.
"""

import os
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import trustme
from attrs import evolve

from buquet import StoreError, StoreMisconfigured
from buquet.store.patience import without_retries
from buquet.store.s3.ca_bundle import load_ca_bundle_once
from scripts.bench.s3_proxy import Tls, wire_to

HOST = "127.0.0.1"
AUTHORITY = trustme.CA()
OTHER_AUTHORITY = trustme.CA()


def serve_certificate(tls, authority=AUTHORITY, host=HOST, **options):
    certificate = authority.issue_cert(host, **options)
    certificate.private_key_and_cert_chain_pem.write_to_path(tls.certificate)


def spy_on_contexts(method):
    original = getattr(ssl.SSLContext, method)
    calls = []

    def record(*args, **kwargs):
        calls.append(args)
        return original(*args, **kwargs)

    with patch.object(ssl.SSLContext, method, record):
        yield calls


@pytest.fixture
def loads():
    yield from spy_on_contexts("load_verify_locations")


@pytest.fixture
def handshakes():
    yield from spy_on_contexts("wrap_socket")


@pytest.fixture(scope="module")
def tls(tmp_path_factory):
    return Tls(tmp_path_factory.mktemp("tls") / "server.pem", idle_seconds=60)


@pytest.fixture(scope="module")
def server(moto, tls):
    serve_certificate(tls)
    with wire_to(moto.endpoint, tls) as wire:
        yield evolve(moto, endpoint=wire.endpoint)


@pytest.fixture(autouse=True)
def bundle(tls, tmp_path, monkeypatch):
    serve_certificate(tls)
    path = tmp_path / "bundle.pem"
    AUTHORITY.cert_pem.write_to_path(path)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(path))
    monkeypatch.setenv("no_proxy", HOST)
    return path


@pytest.fixture
def store(server, loads):
    with closing(server.store()) as store:
        assert store.client  # from now on, slow and fast requests share this client
        yield store


def read(store):
    return without_retries(lambda: store.get("missing"))


@pytest.mark.long
def test_twenty_connections_load_the_bundle_once(store, loads, handshakes):
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(read, [store] * 20))

    assert len(handshakes) == 20
    assert len(loads) == 1, "botocore's or urllib3's internals have changed"


def test_connections_through_a_proxy_load_the_bundle_once(store, loads, bundle):
    manager = store.client._endpoint.http_session._get_proxy_manager("http://127.0.0.1:9")

    for _ in range(2):
        manager.connection_pool_kw["ssl_context"].load_verify_locations(bundle, None, None)

    assert len(loads) == 1


@pytest.mark.parametrize("earlier_connections", [0, 1])
@pytest.mark.parametrize(
    ("flaw", "message"),
    [
        ({"authority": OTHER_AUTHORITY}, "unable to get local issuer"),
        ({"not_after": datetime(2020, 1, 1, tzinfo=UTC)}, "expired"),
        ({"host": "other.example.org"}, "match"),
    ],
)
def test_a_bad_certificate_is_rejected(store, tls, flaw, message, earlier_connections):
    for _ in range(earlier_connections):
        read(store)

    serve_certificate(tls, **flaw)

    for _ in range(2):
        with pytest.raises(StoreError, match=message):
            read(store)


@pytest.mark.parametrize("how", ["overwritten", "renamed with the old date"])
def test_a_replaced_bundle_takes_effect(store, tls, bundle, loads, how):
    os.utime(bundle, (0, 0))
    read(store)

    serve_certificate(tls, OTHER_AUTHORITY)
    if how == "overwritten":
        OTHER_AUTHORITY.cert_pem.write_to_path(bundle)
    else:
        new_bundle = bundle.with_name("new.pem")
        OTHER_AUTHORITY.cert_pem.write_to_path(new_bundle)
        os.utime(new_bundle, (0, 0))
        new_bundle.replace(bundle)

    assert [read(store), read(store)] == [None, None]
    assert len(loads) == 2


def test_a_bundle_that_failed_to_load_is_tried_again(store, bundle, loads):
    bundle.write_text("not a certificate", "utf-8")

    for _ in range(2):
        with pytest.raises(StoreError, match="SSL"):
            read(store)

    assert len(loads) == 2


@pytest.mark.parametrize(
    "name", ["directory", "missing.pem", "bundle.pem/inside", "loop.pem", "empty.pem", "cut.pem"]
)
def test_a_bundle_that_cannot_be_loaded_is_a_misconfiguration(server, bundle, monkeypatch, name):
    folder = bundle.parent
    (folder / "directory").mkdir()
    (folder / "loop.pem").symlink_to("loop.pem")
    (folder / "empty.pem").touch()
    (folder / "cut.pem").write_bytes(bundle.read_bytes()[:200])
    monkeypatch.setenv("AWS_CA_BUNDLE", str(folder / name))

    with closing(server.store()) as store, pytest.raises(StoreMisconfigured, match="AWS_CA_BUNDLE"):
        read(store)


def test_a_users_own_client_is_left_alone(server, loads):
    with closing(server.client()) as client, closing(server.store(client=client)) as store:
        read(store)
        read(store)

    assert len(loads) == 2


@pytest.mark.long
def test_a_client_with_other_internals_is_left_alone():
    client = SimpleNamespace()

    load_ca_bundle_once(client)

    assert vars(client) == {}


@pytest.mark.long
def test_the_proxy_closes_idle_connections(tls, bundle):
    context = ssl.create_default_context(cafile=bundle)
    with (
        socket.create_server((HOST, 0)) as backend,
        wire_to(f"http://{HOST}:{backend.getsockname()[1]}", evolve(tls, idle_seconds=0.1)) as wire,
        socket.create_connection((HOST, wire.endpoint.rpartition(":")[2]), timeout=30) as plain,
        context.wrap_socket(plain, server_hostname=HOST) as client,
        backend.accept()[0] as connection,
    ):
        connection.sendall(b"response")

        assert [client.recv(100), client.recv(100)] == [b"response", b""]
