"""`give_up_after` bounds a submit from end to end, against a server that stops to answer."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest.mock import patch

import pytest
from botocore.exceptions import ReadTimeoutError
from botocore.httpsession import URLLib3Session

from buquet import Queue, StoreUnavailable, SubmitUnclear, connect
from buquet.testing import FakeClock

DEADLINE = 60.0
"""Real seconds, in case a submit hangs. A fake clock measures how long the submits wait."""

NOT_FOUND = b"<Error><Code>NoSuchKey</Code><Message>No.</Message></Error>"


class Server(ThreadingHTTPServer):
    """Answers some requests, that there is no such object, and no more after that."""

    daemon_threads = True
    block_on_close = False

    def __init__(self, answers: int) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.answers = answers
        self.is_over = threading.Event()


class Handler(BaseHTTPRequestHandler):
    """One connection."""

    protocol_version = "HTTP/1.1"
    server: Server

    def handle_one_request(self) -> None:
        """Answer, or keep the client waiting."""
        self.raw_requestline = self.rfile.readline(65537)
        if not self.raw_requestline or not self.parse_request():
            self.close_connection = True
            return
        self.server.answers -= 1
        if self.server.answers < 0:
            self.server.is_over.wait()
            self.close_connection = True
            return
        self.send_response_only(404)
        self.send_header("Date", formatdate(usegmt=True))
        self.send_header("Content-Length", str(len(NOT_FOUND)))
        self.end_headers()
        self.wfile.write(NOT_FOUND)


@contextmanager
def queue_on(answers: int, **options: bool) -> Iterator[Queue]:
    server = Server(answers)
    thread = threading.Thread(target=server.serve_forever, args=[0.02], daemon=True)
    thread.start()
    endpoint = f"http://127.0.0.1:{server.server_port}"
    clock, send = FakeClock(), URLLib3Session.send

    def send_and_count_timeouts(session, request):
        try:
            return send(session, request)
        except ReadTimeoutError:
            clock.advance(session._timeout.read_timeout)
            raise

    queue = connect(
        "s3://bucket/queue",
        endpoint_url=endpoint,
        region_name="us-east-1",
        give_up_after=1.0,
        clock=clock,
        **options,
    )
    try:
        with patch.object(URLLib3Session, "send", send_and_count_timeouts):
            yield queue
    finally:
        server.is_over.set()
        server.shutdown()
        server.server_close()


@pytest.fixture(autouse=True)
def credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")


def submit_on_threads(queue: Queue, count: int) -> list[Exception]:
    """Submit on so many threads; return what each raised."""
    raised: list[Exception] = []

    def submit() -> None:
        try:
            queue.submit("job", 1)
        except (StoreUnavailable, SubmitUnclear) as error:
            raised.append(error)

    threads = [threading.Thread(target=submit, daemon=True) for _ in range(count)]
    started_at = queue.store.clock.monotonic()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(DEADLINE)
    assert queue.store.clock.monotonic() - started_at <= count * 1.1
    return raised


def test_a_server_that_never_answers_is_unavailable_in_time() -> None:
    with queue_on(answers=0) as queue:
        (error,) = submit_on_threads(queue, 1)

    assert isinstance(error, StoreUnavailable)


def test_a_server_that_answers_once_leaves_the_submit_unclear_in_time() -> None:
    with queue_on(answers=1) as queue:
        (error,) = submit_on_threads(queue, 1)

    assert isinstance(error, SubmitUnclear)


def test_coalesced_submits_each_give_up_in_time() -> None:
    with queue_on(answers=1, coalesce=True) as queue:
        queue.now()
        errors = submit_on_threads(queue, 8)

    # Those whose time ran out behind the first write were never sent.
    unclear = [error.task_ids[0] for error in errors if isinstance(error, SubmitUnclear)]
    assert len(errors) == 8
    assert len(set(unclear)) == len(unclear) > 0
