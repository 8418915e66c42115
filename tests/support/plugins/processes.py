"""The processes of a test receive signals however pytest was started, and end if the test fails."""

import signal
import sys
from collections.abc import Generator, Iterator
from contextlib import suppress
from subprocess import Popen
from typing import Any

import psutil
import pytest

_shared: set[psutil.Process] = set()
"""Servers that later tests still need."""


@pytest.fixture(scope="session", autouse=True)
def _signals_are_not_ignored() -> None:
    """`nohup` and a shell's `&` ignore signals, and every child would inherit that.

    A handler is not inherited, so one that does nothing still protects pytest itself.
    """
    for number in () if sys.platform == "win32" else (signal.SIGHUP, signal.SIGQUIT):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="session", autouse=True)
def _failures_kill_whole_trees() -> Iterator[None]:
    """Act while a failure unwinds the test, because its report would come too late.

    `with Popen(...)` would wait forever, and `finally: process.kill()` would leave orphans.
    """
    plain_exit, plain_kill = Popen.__exit__, Popen.kill

    def kill(process: Popen[Any]) -> None:
        if sys.exception() is not None and process.poll() is None:
            _kill_tree(process.pid)
        plain_kill(process)

    def leave(process: Popen[Any], kind: Any, *details: Any) -> None:
        if kind is not None and process.poll() is None:
            _kill_tree(process.pid)
        plain_exit(process, kind, *details)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Popen, "kill", kill)
        patch.setattr(Popen, "__exit__", leave)
        yield


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[Any]) -> Generator[None, Any, Any]:
    """Share what is started by a fixture that outlives the test."""
    if fixturedef.scope == "function":
        return (yield)
    before = _children()
    value = yield
    _shared.update(_children() - before)
    return value


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        for child in _children() - _shared:
            with suppress(psutil.NoSuchProcess):
                if not _outlives_tests(child):
                    _kill_tree(child.pid)
    return report


def _outlives_tests(child: psutil.Process) -> bool:
    """Its fixture owns SeaweedFS, even after a restart. Python warns if its tracker is gone."""
    return child.name() == "weed" or "resource_tracker" in " ".join(child.cmdline())


def _children() -> set[psutil.Process]:
    return set(psutil.Process().children())


def _kill_tree(pid: int) -> None:
    with suppress(psutil.NoSuchProcess):
        process = psutil.Process(pid)
        process.suspend()  # or a supervisor would replace its workers
        for child in process.children():
            _kill_tree(child.pid)
        process.kill()
