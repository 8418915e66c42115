"""The S3 servers that the tests run against, and what is needed to use one from anywhere."""

import io
import logging
import os
import re
import secrets
import shutil
import signal
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any

import boto3
import botocore.session
from attrs import frozen
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from botocore.loaders import create_loader

from buquet.store.s3 import S3Store

ACCESS_KEY = "buquet"
SECRET_KEY = "buquetsecret"
REGION = "us-east-1"

GRPC_OFFSET = 10_000
"""SeaweedFS opens a second port this far above each that it is told to use."""

PACKAGES = {"weed": "seaweedfs", "minio": "minio-server"}
"""The programs of the real servers, and their packages on conda-forge."""


@frozen
class S3Server:
    """A server with one bucket in it. Tests share the bucket, each under a prefix of its own."""

    endpoint: str
    bucket: str = "buquet-tests"

    @property
    def env(self) -> dict[str, str]:
        """What a subprocess must find in its environment to reach the server."""
        return {
            "AWS_ACCESS_KEY_ID": ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
            "AWS_REGION": REGION,
            "AWS_DEFAULT_REGION": REGION,
            "BUQUET_ENDPOINT_URL": self.endpoint,
        }

    def url(self, prefix: str | None = None) -> str:
        """Return a URL for `open_store` and BUQUET_URL; without a prefix, under one of its own."""
        return f"s3://{self.bucket}/{new_prefix() if prefix is None else prefix}"

    def store(self, prefix: str | None = None, **options: Any) -> S3Store:
        """Return a store; without a prefix, under one of its own."""
        prefix = new_prefix() if prefix is None else prefix
        return S3Store(self.bucket, prefix, **{"endpoint_url": self.endpoint} | options)

    def client(self, **options: Any) -> Any:
        """Return a boto3 client of the tests' own."""
        return boto3.Session().client("s3", **{"endpoint_url": self.endpoint} | options)

    def make_bucket(self) -> bool:
        """Make the bucket, unless it is there, and write to it; tell whether that worked."""
        quick = Config(retries={"total_max_attempts": 1}, connect_timeout=1, read_timeout=5)
        client = self.client(config=quick)
        try:
            with suppress(ClientError):  # it may be there; if not, the write fails
                client.create_bucket(Bucket=self.bucket)
            for _ in range(2):  # a new SeaweedFS takes one body, and then warms up for 15 seconds
                client.put_object(Bucket=self.bucket, Key="ready", Body=b"yes")
        except BotoCoreError, ClientError:
            return False
        finally:
            client.close()
        return True


@cache
def share_models() -> None:
    """Have all sessions of this process parse botocore's JSON files once.

    That is most of what a session costs. Each still finds its own settings and credentials.
    """
    botocore.session.create_loader = cache(create_loader)


def new_prefix() -> str:
    return f"test-{secrets.token_hex(6)}"


def missing(program: str) -> str:
    """Say that a server is not installed; return "" if it is."""
    if shutil.which(program):
        return ""
    return f"There is no `{program}` on the path. conda-forge has it in {PACKAGES[program]}."


@contextmanager
def run_moto() -> Iterator[S3Server]:
    """Run moto in a thread. It checks no signatures, and keeps no connection open."""
    from moto.server import create_backend_app
    from werkzeug.wsgi import get_input_stream

    share_models()
    moto, lock = create_backend_app("s3"), threading.Lock()

    def one_at_a_time(environ: dict[str, Any], respond: Any) -> list[bytes]:
        """Moto checks a condition and writes a moment later, and lists what is being changed."""
        environ["wsgi.input"] = io.BytesIO(get_input_stream(environ).read())  # a sender may stall
        with lock:
            return list(moto(environ, respond))

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    with serve_moto(one_at_a_time, threaded=True) as endpoint:
        server = S3Server(endpoint)
        server.client().create_bucket(Bucket=server.bucket)
        yield server


@contextmanager
def serve_moto(app: Any, threaded: bool = False) -> Iterator[str]:
    """Serve one of moto's WSGI applications in a thread, and yield its URL."""
    from werkzeug.serving import make_server

    http = make_server("127.0.0.1", 0, app, threaded=threaded)
    thread = threading.Thread(target=http.serve_forever, args=[0.05], name="moto", daemon=True)
    thread.start()
    try:
        yield f"http://127.0.0.1:{http.port}"
    finally:
        # The thread closes the socket. On free-threaded Python, closing it here too can fail.
        http.shutdown()
        thread.join()


@contextmanager
def run_seaweedfs(folder: Path) -> Iterator[S3Server]:
    """Run SeaweedFS, a real S3 server that keeps to conditions under contention."""
    with run_mortal_seaweedfs(folder) as process:
        yield process.server


@contextmanager
def run_mortal_seaweedfs(folder: Path) -> Iterator[ServerProcess]:
    """Run SeaweedFS, to be killed and started again."""
    with _running(folder, _seaweedfs) as process:
        yield process


@contextmanager
def run_minio(folder: Path) -> Iterator[S3Server]:
    """Run MinIO, a real S3 server that enforces policies."""
    with _running(folder, _minio) as process:
        yield process.server


def _seaweedfs(port: int, master: int, volume: int, filer: int) -> list[str]:
    return [
        *("weed", "server", "-s3", "-dir=."),  # `weed mini` opens ports on all interfaces
        *("-ip=127.0.0.1", "-ip.bind=127.0.0.1", f"-s3.port={port}", "-s3.port.iceberg=0"),
        *(f"-master.port={master}", f"-volume.port={volume}", f"-filer.port={filer}"),
        *("-master.telemetry=false", "-master.peers=none"),
        *("-volume.max=100", "-master.volumeSizeLimitMB=64"),
        *_options_of_newer_seaweedfs(),
    ]


@cache
def _options_of_newer_seaweedfs() -> list[str]:
    """They open a fixed port, so two would collide. Older ones reject the option."""
    usage = subprocess.run(["weed", "server", "-h"], capture_output=True, text=True, check=False)
    return ["-s3.port.lance=0"] if "-s3.port.lance" in usage.stdout + usage.stderr else []


def _minio(port: int, *_: int) -> list[str]:
    return ["minio", "server", f"--address=127.0.0.1:{port}", "--certs-dir=certs", "data"]


SETTINGS = {
    "AWS_ACCESS_KEY_ID": ACCESS_KEY,
    "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
    "GOGC": "400",  # the tests are short of CPU time, and not of memory
    "MINIO_ROOT_USER": ACCESS_KEY,
    "MINIO_ROOT_PASSWORD": SECRET_KEY,
    "MINIO_BROWSER": "off",  # its console listens on all interfaces
    "MINIO_UPDATE": "off",  # it would ask its makers for a newer version
}


@contextmanager
def _running(folder: Path, command: Callable[..., list[str]]) -> Iterator[ServerProcess]:
    for _ in range(3):  # another process may take a port between our looking and its opening
        ports = free_ports(4)
        process = ServerProcess(folder, command(*ports), ports[0])
        try:
            if process.start():
                yield process
                return
        finally:
            process.kill()
            for port in (*ports, *(each + GRPC_OFFSET for each in ports)):
                for left in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                    with suppress(OSError):  # it may be another user's
                        left.unlink()
    raise RuntimeError(f"The server did not start: see {process.log}.")


CONNECTED_TWICE = re.compile(rb"\+ client (\S+)\n(?:(?!- client \1\n).)*?\+ client \1\n", re.DOTALL)
"""Finds a race in the log of SeaweedFS 4.18's start, after which it keeps a core busy for ever."""


class ServerProcess:
    """The process of a server, always with the same data and ports."""

    def __init__(self, folder: Path, command: list[str], port: int) -> None:
        self.server = S3Server(f"http://127.0.0.1:{port}")
        self.log = folder / f"{command[0]}.log"
        self._data = folder / secrets.token_hex(4)
        self._data.mkdir()
        self._command = command
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> bool:
        """Start it, and wait until it can be written to; tell whether it came to that."""
        for _ in range(5):
            self.kill()
            before = self.log.stat().st_size if self.log.exists() else 0
            if not self._start_once():
                return False
            if not CONNECTED_TWICE.search(self.log.read_bytes(), before):
                break
        return True

    def _start_once(self) -> bool:
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                self._command, cwd=self._data, env=os.environ | SETTINGS, stdout=log, stderr=log
            )
        for _ in range(150):
            try:
                self._process.wait(timeout=0.2)
            except subprocess.TimeoutExpired:
                if self.server.make_bucket():
                    return True
            else:
                return False
        return False

    def kill(self) -> None:
        """End it at once, whatever it is at."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Let all requests hang. Some are served afterwards, when their clients have given up."""
        self._process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    @contextmanager
    def away(self) -> Iterator[None]:
        """Kill it, and start it again on the same data afterwards."""
        self.kill()
        try:
            yield
        finally:
            assert self.start()


def free_ports(count: int) -> list[int]:
    """Find ports whose gRPC neighbours are free too, below those that the system gives out."""
    found: list[int] = []
    while len(found) < count:
        port = 11_000 + secrets.randbelow(11_000)
        if port not in found and is_free(port) and is_free(port + GRPC_OFFSET):
            found.append(port)
    return found


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) != 0
