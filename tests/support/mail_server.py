"""A mail server on loopback, for SMTP or HTTP, which can refuse connections and hang."""

import socket
import threading
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler
from socketserver import StreamRequestHandler, ThreadingTCPServer

from tests.support.ports import refusing_port


class Session(StreamRequestHandler):
    """Speaks as much SMTP as one mail needs."""

    def handle(self):
        self.reply("220 ready")
        for line in self.rfile:
            command = line[:4].upper()
            if command == b"RCPT" and b"gone@" in line:
                self.reply("550 no such mailbox")
            elif command == b"DATA" and self.server.is_quota_spent:
                self.reply("550 5.4.5 Daily user sending quota exceeded")
            elif command == b"DATA":
                self.reply("354 go on")
                self.receive_mail()
            else:
                self.reply("221 bye" if command == b"QUIT" else "250 ok")

    def receive_mail(self):
        """Keep nothing if the client is killed before the mail's last line."""
        lines = []
        for line in self.rfile:
            if line == b".\r\n":
                self.server.mails.append(b"".join(lines).decode())
                self.reply("250 accepted")
                return
            lines.append(line)

    def reply(self, text):
        self.wfile.write(f"{text}\r\n".encode())


class ApiSession(BaseHTTPRequestHandler):
    """Takes a message as JSON, as the API of a provider does."""

    def do_POST(self):
        message = self.rfile.read(int(self.headers["Content-Length"])).decode()
        status = self.server.status
        if "gone@" in message:
            status = 400
        elif self.server.is_quota_spent:
            status = 429
        if status == 200:
            self.server.mails.append(message)
        self.send_response_only(status)
        if self.server.retry_after is not None:
            self.send_header("Retry-After", self.server.retry_after)
        self.end_headers()
        self.wfile.write(b'{"id": "1"}')


class MailServer(ThreadingTCPServer):
    """Refuses connections until `listen` is called."""

    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = socket.SOMAXCONN

    def __init__(self, session=Session):
        self._reservation = ExitStack()
        port = self._reservation.enter_context(refusing_port())
        super().__init__(("127.0.0.1", port), session, bind_and_activate=False)
        self.hangs = False
        self.hung_connections = []
        self.is_quota_spent = False
        self.status = 200
        self.retry_after = None
        self.mails = []
        self._thread = threading.Thread(target=self.serve_forever, args=[0.05])

    def finish_request(self, request, client_address):
        request.settimeout(None)  # a test may have set a default for its client
        with suppress(OSError):  # the client has given up
            if not self.hangs:
                super().finish_request(request, client_address)
                return
            self.hung_connections.append(request)
            while request.recv(4096):
                pass

    def hang_up(self):
        """End the hang, also for the clients that are waiting."""
        self.hangs = False
        for connection in self.hung_connections:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def listen(self):
        self.server_bind()
        self.server_activate()
        self._thread.start()

    def close(self):
        if self._thread.is_alive():
            self.shutdown()
        self.server_close()
        self._reservation.close()
