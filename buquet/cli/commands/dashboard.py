"""The command `dashboard`, which shows a queue in the browser."""

import os
import secrets
import socket
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from ipaddress import ip_address
from pathlib import PurePath
from socketserver import TCPServer, ThreadingMixIn
from typing import Annotated, Any
from urllib.parse import quote
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

import typer
from attrs import evolve

from buquet.cli.options import flag, number, option
from buquet.cli.output import show
from buquet.cli.session import Session, warn_if_store_has_no_queue
from buquet.client import hints
from buquet.client.queue import Queue
from buquet.clock import SystemClock
from buquet.concurrency.threads import new_thread
from buquet.errors import ConfigurationError, StoreError
from buquet.process import stdout
from buquet.process.exits import DONE
from buquet.process.stopping import stop_on_signal
from buquet.store.names import url_of
from buquet.system import CAN_REUSE_ADDRESS
lazy from buquet.dashboard import Dashboard
lazy from buquet.worker.execute.lazy_imports import import_own_modules

STORE_TIMEOUT_SECONDS = 5.0
"""How long a page waits for the store."""


class _DashboardServer(ThreadingMixIn, WSGIServer):
    allow_reuse_address = CAN_REUSE_ADDRESS
    daemon_threads = True

    def __init__(self, host: str, port: int) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, port), _SilentRequestHandler)
        self._program = hints.program()

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Handle a request. Its thread doesn't inherit the program's name for hints."""
        with hints.using_program(self._program):
            super().finish_request(request, client_address)

    def server_bind(self) -> None:
        """Bind to the address without the usual DNS lookup, which may be slow."""
        TCPServer.server_bind(self)
        self.server_name = str(self.server_address[0])
        self.server_port = self.server_address[1]
        self.setup_environ()


class _SilentRequestHandler(WSGIRequestHandler):
    """A request handler that logs nothing, since URLs may contain the token."""

    timeout = 30  # else a browser that sends nothing keeps its thread for ever

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 -- as in the base class
        """Log nothing."""


def dashboard(
    session: Session,
    *,
    urls: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[URL...]", help="The stores to show, if there are several.  [default: --url]"
        ),
    ] = None,
    host: Annotated[
        str, option("ADDRESS", "The address to listen on. Use 0.0.0.0 to allow other machines.")
    ] = "127.0.0.1",
    port: Annotated[
        int, number(0, 65535, "The port to listen on. Use 0 for any free port.")
    ] = 8765,
    read_only: Annotated[
        bool, flag("--read-only", "Don't allow changes from the dashboard.")
    ] = False,
) -> None:
    """Show a queue in the browser, until Ctrl-C.

    The command prints a link with a token, which you need to open any page. Set
    BUQUET_DASHBOARD_TOKEN to choose the token.

    Example: buquet dashboard --read-only
    """
    token = os.environ.get("BUQUET_DASHBOARD_TOKEN") or secrets.token_urlsafe(16)
    with _open_queues(session, urls or []) as queues:
        app = Dashboard(queues, token=token, read_only=read_only, is_local=_is_loopback(host))
        import_own_modules()
        with _listen(host, port) as server:
            server.set_app(app)
            link = f"http://{_host_for_link(host)}:{server.server_port}/?token={quote(token)}"
            if session.as_json:
                show.say_json({"url": link}, on_one_line=True)
            else:
                show.say(link)
            stdout.flush()
            show.note("Open this link. Press Ctrl-C to stop the dashboard.")
            with stop_on_signal(SystemClock(), DONE) as stop:
                new_thread(server.serve_forever, name="dashboard").start()
                stop.wait()
                server.shutdown()


@contextmanager
def _open_queues(session: Session, urls: Sequence[str | None]) -> Iterator[dict[str, Queue]]:
    """Open the selected queues, each under a unique name."""
    with ExitStack() as stack:
        queues: dict[str, Queue] = {}
        for url in urls or [session.url]:
            opener = evolve(session, url=url).queue(
                is_new=True, give_up_after=STORE_TIMEOUT_SECONDS
            )
            queue = stack.enter_context(opener)
            with suppress(StoreError):  # its pages report a store that is down
                warn_if_store_has_no_queue(queue.store)
            name = _queue_name(queue)
            if name in queues:
                name = f"{name}-{len(queues) + 1}"
            queues[name] = queue
        yield queues


def _queue_name(queue: Queue) -> str:
    """Return a queue's name in the dashboard: the end of its URL, made safe for a path."""
    last = PurePath(url_of(queue.store)).stem
    return "".join(each if each.isascii() and each.isalnum() else "-" for each in last)


def _is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ip_address(host).is_loopback
    return host == "localhost"


def _host_for_link(host: str) -> str:
    """Return the host for the dashboard's link: the machine's name for a wildcard address."""
    if host in ("", "0.0.0.0", "::"):  # noqa: S104 -- only a comparison
        return socket.gethostname()
    return f"[{host}]" if ":" in host else host


def _listen(host: str, port: int) -> _DashboardServer:
    try:
        return _DashboardServer(host, port)
    except OSError as error:
        raise ConfigurationError(
            f"The dashboard can't listen on {host}:{port}: {error.strerror or error}. "
            "Choose another --port, or 0 for any free one, or another --host."
        ) from error
