"""The command `top`, which shows a queue live."""

from __future__ import annotations

import os
import select
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime

from rich.console import Console, Group
from rich.live import Live
from rich.text import Text

from buquet.cli.commands.stats import (
    headline,
    limit_lines,
    show_stats,
    stats_as_json,
    table_lines,
    unserved,
)
from buquet.cli.commands.tail import Budget
from buquet.cli.commands.workers import id_and_name
from buquet.cli.output import show
from buquet.cli.output.tables import fitting, percent
from buquet.cli.session import Session
from buquet.client.query import stats
from buquet.client.queue import Queue
from buquet.clock import Clock, SystemClock
from buquet.core import texts
from buquet.core.records import WorkerRecord
from buquet.store.location import url_of

LOOK_EVERY = 2.0
"""Seconds between two looks, at least."""

MINUTES = 5
"""How many minutes back ended tasks are counted."""

_ENDS = ("completed", "failed", "expired")


def top(session: Session) -> None:
    """Show a queue live: waiting, running and ended tasks.

    q or Ctrl-C exits. In a pipe, with --json, and on a terminal that can't move its cursor, it
    prints the state once.

    Example: buquet top
    """
    clock = SystemClock()
    with _keys(clock) as wait:
        budget = Budget(clock, wait)
        with session.queue(on_request=budget.spend) as queue:
            console = show.terminal()
            if session.as_json:
                show.say_json(stats_as_json(queue.stats()))
            elif console is None or console.is_dumb_terminal:
                show_stats(queue.stats(), queue.now())
            else:
                _run(queue, budget, console)


def _run(queue: Queue, budget: Budget, console: Console) -> None:
    with (
        suppress(KeyboardInterrupt),
        Live(console=console, screen=True, auto_refresh=False) as live,
    ):
        while True:
            lines = _screen(queue, console.width)
            live.update(Group(*lines[: console.height - 1]), refresh=True)
            if budget.pause(LOOK_EVERY):
                return


def _screen(queue: Queue, width: int) -> list[Text]:
    workers, now = queue.inspector.named(queue.workers()), queue.now()
    found = queue.inspector.stats(workers)
    lately = stats.ended_lately(workers, now, minutes=MINUTES)
    ended = ", ".join(f"{sum(getattr(each, name) for each in lately):,} {name}" for name in _ENDS)
    head = [
        (f"{url_of(queue.store)}  {texts.absolute(now)}  q: quit", "dim"),
        (headline(found), ""),
        (f"last {MINUTES} minutes: {ended}", ""),
    ]
    if found.paused:
        head.append((f"paused: {', '.join(found.paused)}", "yellow"))
    if found.unserved:
        head.append((unserved(found), "yellow"))
    if notice := stats.late_in(found).notice:
        head.append((notice, "yellow"))
    return [
        *(Text(fitting(texts.clean(text), width), style) for text, style in head),
        Text(),
        *table_lines(found, now, width),
        *limit_lines(found, width),
        Text(),
        *_running(workers, now, width),
    ]


def _running(workers: Iterable[WorkerRecord], now: datetime, width: int) -> Iterator[Text]:
    """Show the running tasks, starting with those that report progress."""
    tasks = [
        (record.progress.get(task_id), task_id, record)
        for record in workers
        if not record.is_lapsed_at(now)
        for task_id in record.running
    ]
    for progress, task_id, record in sorted(tasks, key=lambda each: each[0] is None):
        told = "" if progress is None else f"{percent(progress):>3}%  {progress.text}  "
        line = f"{id_and_name(record, task_id)}  {told}{record.id}"
        yield Text(fitting(texts.clean(line), width), "cyan")


# --- keys


@contextmanager
def _keys(clock: Clock) -> Iterator[Callable[[float], bool]]:
    """Yield a function that waits for some seconds, and returns whether q was pressed."""
    if sys.stdin is None or not sys.stdin.isatty():
        yield clock.event().wait
        return
    import termios  # noqa: PLC0415 -- Windows has none
    import tty  # noqa: PLC0415

    terminal = sys.stdin.fileno()

    def wait(seconds: float) -> bool:
        ready, _, _ = select.select([terminal], [], [], seconds)
        return bool(ready) and os.read(terminal, 64)[:1] in (b"q", b"Q", b"")

    before = termios.tcgetattr(terminal)
    try:
        tty.setcbreak(terminal)
        yield wait
    finally:
        termios.tcsetattr(terminal, termios.TCSADRAIN, before)
