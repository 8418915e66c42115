"""Serves a dashboard on loopback, for a real browser."""

from collections.abc import Iterator
from contextlib import contextmanager
from threading import Thread
from typing import TYPE_CHECKING

from buquet.cli.commands.dashboard import _listen

if TYPE_CHECKING:
    from wsgiref.types import WSGIApplication


@contextmanager
def serving(app: WSGIApplication) -> Iterator[str]:
    with _listen("127.0.0.1", 0) as server:
        server.set_app(app)
        thread = Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://localhost:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()
