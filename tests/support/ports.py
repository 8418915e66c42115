"""A port on loopback that behaves like a server that is down."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def refusing_port() -> Iterator[int]:
    """Reserve a port that refuses connections, until `socket.create_server` listens on it.

    On macOS, a connection to a socket that is bound but isn't listening times out. So this closes
    the listener, and keeps one accepted connection open, so that no other test is given the port.
    """
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        with socket.create_connection(address), listener.accept()[0]:
            listener.close()
            yield address[1]
