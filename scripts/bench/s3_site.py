"""Where the benchmarks on S3 measure: a SeaweedFS server behind a wire, and what it costs."""

import os
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Event
from unittest.mock import patch

import certifi
import trustme
from attrs import evolve, frozen

from buquet import Queue
from scripts.bench.s3_proxy import Tls, Wire, wire_to
from scripts.bench.settings import folder
from tests.support.s3_servers import S3Server, run_seaweedfs

DOLLARS = {"put": 0.005 / 1000, "list": 0.005 / 1000, "get": 0.0004 / 1000, "delete": 0.0}
"""What AWS takes for a request, by its list prices."""

IDLE_SECONDS = 5
"""How long the HTTPS server keeps an idle connection open."""


@frozen
class Site:
    """A server that is reached over a wire."""

    server: S3Server
    """As it is reached over the wire."""
    wire: Wire

    def queue(self, prefix: str | None = None) -> Queue:
        """Return a queue; without a prefix, one that is empty."""
        return Queue(self.server.store(prefix))


@contextmanager
def site(latency_ms: float, tls: Tls | None = None) -> Iterator[Site]:
    """Run a server behind a wire that adds so much to each round trip."""
    with folder() as home:
        os.environ.update(S3Server("").env)
        with run_seaweedfs(home) as server, wire_to(server.endpoint, tls) as wire:
            wire.delay(latency_ms / 1000)
            yield Site(evolve(server, endpoint=wire.endpoint), wire)


@contextmanager
def https_site(latency_ms: float) -> Iterator[Site]:
    """Run the same server over HTTPS, and give its clients a CA bundle of realistic size."""
    with folder() as home:
        authority = trustme.CA()
        bundle = home / "bundle.pem"
        bundle.write_bytes(Path(certifi.where()).read_bytes() + authority.cert_pem.bytes())
        certificate = home / "server.pem"
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(certificate)
        with (
            patch.dict(os.environ, AWS_CA_BUNDLE=str(bundle)),
            site(latency_ms, Tls(certificate, IDLE_SECONDS)) as place,
        ):
            yield place


def wait_for_connections_to_close() -> None:
    """Wait until `https_site` has closed all idle connections."""
    Event().wait(IDLE_SECONDS + 0.5)


def dollars(requests: Counter[str]) -> float:
    """Return what requests cost by the list prices of AWS."""
    return sum(DOLLARS[operation] * count for operation, count in requests.items())
