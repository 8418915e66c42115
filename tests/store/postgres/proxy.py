"""A TCP proxy in front of PostgreSQL, whose connections can be slow or go silent."""

import socket
import threading
from contextlib import suppress


class Proxy:
    def __init__(self, server_port):
        self.connect_delay = 0.0
        self.bytes_per_second = float("inf")
        self.clients = []
        self.servers = []
        self.muted = set()
        """What arrives from these sockets is dropped."""
        self._server_port = server_port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._closed = threading.Event()
        self.port = self._listener.getsockname()[1]

    def __enter__(self):
        self._acceptor = _start(self._accept)
        return self

    def __exit__(self, *_):
        self._closed.set()
        _close(self._listener)
        self._acceptor.join(30)
        for end in self.clients + self.servers:
            _close(end)

    def _accept(self):
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self.clients.append(client)
                server = socket.create_connection(("127.0.0.1", self._server_port))
                self.servers.append(server)
                _start(self._forward, client, server, self.connect_delay)
                _start(self._forward, server, client, 0)

    def _forward(self, source, target, delay):
        self._closed.wait(delay)
        with suppress(OSError):
            while data := source.recv(4096):
                self._closed.wait(len(data) / self.bytes_per_second)
                if source not in self.muted:
                    target.sendall(data)
            target.shutdown(socket.SHUT_WR)


def _start(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def _close(end):
    with end, suppress(OSError):
        end.shutdown(socket.SHUT_RDWR)
