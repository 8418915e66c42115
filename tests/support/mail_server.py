"""A mail server on loopback, which can refuse connections and hang."""

import socket
import threading
from contextlib import suppress
from socketserver import StreamRequestHandler, ThreadingTCPServer


class Session(StreamRequestHandler):
    """Speaks as much SMTP as one mail needs, or says nothing if the server hangs."""

    def handle(self):
        if self.server.hangs:
            with suppress(OSError):
                self.rfile.read()
            return
        self.reply("220 ready")
        for line in self.rfile:
            command = line[:4].upper()
            if command == b"RCPT" and b"gone@" in line:
                self.reply("550 no such mailbox")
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


class MailServer(ThreadingTCPServer):
    """Refuses connections until `listen` is called."""

    daemon_threads = True
    request_queue_size = socket.SOMAXCONN

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Session, bind_and_activate=False)
        self.server_bind()
        self.hangs = False
        self.mails = []
        self._thread = threading.Thread(target=self.serve_forever)

    def listen(self):
        self.server_activate()
        self._thread.start()

    def close(self):
        if self._thread.is_alive():
            self.shutdown()
        self.server_close()
