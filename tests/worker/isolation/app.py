"""Isolated handlers, most of which misbehave."""

import asyncio
import ctypes
import logging
import os
import resource
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from contextvars import ContextVar
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

from buquet import (
    CancelledError,
    PermanentError,
    Registry,
    RescheduleError,
    TaskContext,
    Worker,
    WorkerStopping,
    connect,
)

tasks = Registry()
logger = logging.getLogger("shop")
tenant: ContextVar[str] = ContextVar("tenant")


def __getattr__(name: str) -> Worker:
    if name != "worker":
        raise AttributeError(name)
    return Worker(connect(), tasks)


def note(name: str, *values: object) -> None:
    with Path(os.environ["NOTES"], name).open("a") as file:
        print(*values, file=file)


def notes(name: str) -> list[int]:
    path = Path(os.environ["NOTES"], name)
    return list(map(int, path.read_text().split())) if path.exists() else []


def start_program() -> int:
    """Start a program that is not even our own child."""
    return int(subprocess.check_output("sleep 170 >/dev/null 2>&1 & echo $!", shell=True))


def set_tenant(context: TaskContext) -> Iterator[None]:
    tenant.set(context.task.headers["tenant"])
    yield


def start_helper() -> None:
    if threading.current_thread() is threading.main_thread():
        note("helpers", start_program())


def note_shutdown() -> None:
    note("shutdowns", os.getpid())


@tasks.task("pid", isolate=True)
def pid() -> int:
    logger.info("Hello from %s", "a child", extra={"order": 7, "lock": threading.Lock()})
    return os.getpid()


@tasks.task("leak", isolate=True)
def leak(size: int) -> int:
    leak.leaked = b"x" * size
    return os.getpid()


@tasks.task("echo", isolate=True)
def echo(value: Any) -> Any:
    return value


@tasks.task("typed", isolate=True)
def typed(key: UUID, price: Decimal) -> Decimal:
    return price * key.int


@tasks.task("chain", isolate=True)
def chain(context: TaskContext) -> list[str]:
    headers = context.task.headers
    return [
        context.queue.submit("echo", {"value": tenant.get()}, headers=headers).id,
        echo.using(headers=headers).submit(context.attempt).id,
    ]


@tasks.task("misbehave", isolate=True, max_retries=0)
def misbehave(how: str) -> None:
    note("pids", os.getpid(), start_program())
    match how:
        case "hold the GIL":
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            ctypes.PyDLL(None).sleep(170)
        case "block in C":
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            ctypes.CDLL(None).sleep(170)
        case "segfault":
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            ctypes.string_at(0)
        case "get killed":
            os.kill(os.getpid(), signal.SIGKILL)
        case "fork and exit":
            if os.fork() == 0:
                time.sleep(170)
            os._exit(3)
        case "exec":
            os.execvp("sleep", ["sleep", "170"])
        case "raise":
            raise ValueError("no luck")


@tasks.task("convert", isolate=True, timeout_seconds=1)
def convert(context: TaskContext) -> list[int]:
    """Hang in a subprocess at first. Then return the processes of that attempt that still run."""
    if context.attempt == 1:
        program = subprocess.Popen(["sleep", "170"])
        note("pids", os.getpid(), program.pid)
        try:
            program.wait()
        finally:
            note("cleaned", 1)
    return running(notes("pids"))


@tasks.task("query", isolate=True)
def query() -> None:
    """Block without ever looking for a cancel request, and swallow its exception."""

    async def block():
        note("pids", os.getpid())
        threading.Event().wait(170)

    async def skip_failures():
        await asyncio.gather(block(), return_exceptions=True)

    try:
        with suppress(Exception, KeyboardInterrupt):
            asyncio.run(skip_failures())
    except CancelledError:
        note("cleaned", 1)


def start_slowly() -> None:
    """Hold up the start of every child but the first, until the test lets it go on."""
    if threading.current_thread() is threading.main_thread():
        note("children", os.getpid())
        while notes("children")[1:] and not notes("go"):
            time.sleep(0.01)


def running(pids: list[int]) -> list[int]:
    import psutil

    found = []
    for pid in pids:
        with suppress(psutil.NoSuchProcess):
            if psutil.Process(pid).status() != psutil.STATUS_ZOMBIE:
                found.append(pid)
    return found


@tasks.task("wait", isolate=True)
def wait(context: TaskContext) -> str:
    note("pids", os.getpid())
    context.report_progress(0.5, "half")
    while not notes("go") and not context.lease_lost:
        context.raise_if_cancelled()
        time.sleep(0.01)
    note("lease_lost", int(context.lease_lost))
    return "done"


class Declined(Exception):
    """Defeats pickle twice: by its parameters, and by its lock."""

    def __init__(self, *, code: int) -> None:
        super().__init__(f"declined with {code}")
        self.code = code
        self.lock = threading.Lock()


@tasks.task("fail", isolate=True, retry_on=(OSError, Declined), give_up_on=PermissionError)
def fail(how: str) -> object:
    class Local(OSError):
        pass

    if how == "output":
        return object()
    if how == "exit":
        sys.exit(4)
    raise {
        "listed": FileNotFoundError(2, "gone", "a.png"),
        "unlisted": KeyError("k"),
        "given up": PermissionError("no"),
        "unpicklable": Declined(code=402),
        "local": Local("here"),
        "permanent": PermanentError("never"),
        "later": RescheduleError(delay_seconds=600),
    }[how] from ValueError("the cause")


@tasks.task("last_words", isolate=True)
def last_words() -> str:
    logger.warning("About to exit")
    threading.Timer(1, os._exit, [0]).start()
    return "done"


def endpoint(input: None, context: TaskContext) -> str:
    return context.queue.store.client.meta.endpoint_url


@tasks.task("total", isolate=True)
def total(context: TaskContext) -> int:
    return sum(each.result() for each in context.dependencies)


@tasks.task(isolate=True)
def download(how: str, context: TaskContext) -> None:
    async def spin() -> None:
        note("pids", os.getpid())
        while True:
            pass

    async def gather() -> None:
        await asyncio.gather(spin(), return_exceptions=True)

    try:
        if how == "sleep":
            note("pids", os.getpid())
            threading.Event().wait(600)
        asyncio.run(gather())
    except WorkerStopping:
        context.report_progress(0.5, "cleaned up")


@tasks.task(isolate=True)
def cancel(task_id, context):
    context.queue.cancel(task_id)
    return os.getpid()


@tasks.on_cancelled
def note_cancel(task):
    if task.headers.get("note"):
        note("cancelled_in", os.getpid())
