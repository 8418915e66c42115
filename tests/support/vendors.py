"""Proxies that give a correct S3 server the habits of other stores."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.proxy import Proxy
from tests.support.s3_servers import S3Server

Response = tuple[int, list[tuple[str, str]], bytes]

CONDITIONS = ("If-Match", "If-None-Match")


def refusal(status: int, code: str) -> Response:
    return status, [], f"<Error><Code>{code}</Code><Message>So it is.</Message></Error>".encode()


class OneWriteASecond(Proxy):
    """Like Cloudflare R2, answers 429 within a second of the last write or delete of a key."""

    def __init__(self, server: S3Server) -> None:
        self.refused = 0
        self._free_at: dict[str, float] = {}
        super().__init__(server)

    def forward(self, method: str, path: str, headers: dict[str, str], body: bytes) -> Response:
        if method in ("PUT", "DELETE"):
            with self._lock:
                if time.monotonic() < self._free_at.get(path, 0):
                    self.refused += 1
                    return refusal(429, "TooManyRequests")
                self._free_at[path] = time.monotonic() + 1
        return super().forward(method, path, headers, body)


class LosesRacesWith(Proxy):
    """Like Ceph, answers a write that overlaps with another of its key with an error, not 412."""

    def __init__(self, server: S3Server, status: int, code: str) -> None:
        self.refused = 0
        self._refusal = refusal(status, code)
        self._writing: dict[str, threading.Lock] = {}
        super().__init__(server)

    def forward(self, method: str, path: str, headers: dict[str, str], body: bytes) -> Response:
        if method != "PUT" or headers.keys().isdisjoint(CONDITIONS):
            return super().forward(method, path, headers, body)
        with self._turn(path) as has_waited:
            response = super().forward(method, path, headers, body)
        if has_waited and response[0] == 412:
            self.refused += 1
            return self._refusal
        return response

    @contextmanager
    def _turn(self, path: str) -> Iterator[bool]:
        lock = self._writing.setdefault(path, threading.Lock())
        is_taken = lock.locked()
        with lock:
            yield is_taken
