"""The command `top`, which shows a queue live."""

from __future__ import annotations

import os
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from select import select as wait_for_input

from rich.console import Console, Group
from rich.live import Live
from rich.text import Text

from buquet.cli.commands.stats import (
    count,
    headline,
    limit_lines,
    show_stats,
    stats_as_json,
    table_lines,
    unserved,
)
from buquet.cli.commands.tail import Budget
from buquet.cli.commands.workers import append_if_room, running_line
from buquet.cli.options import QueueNames, split_names
from buquet.cli.output import show
from buquet.cli.output.tables import truncate
from buquet.cli.selection import select
from buquet.cli.session import Session
from buquet.client.query import stats
from buquet.client.query.selection import QueueFilter
from buquet.client.query.stats import Stats
from buquet.client.queue import Queue
from buquet.clock import Clock, SystemClock
from buquet.core import texts
from buquet.core.records import WorkerRecord
from buquet.store.location import url_of

POLL_SECONDS = 2.0
"""The shortest time between two refreshes."""

MINUTES = 5
"""The window in which ended tasks are counted."""

_ENDS = ("completed", "failed", "expired")


def top(session: Session, *, queue_name: QueueNames = None) -> None:
    """Show a queue live: waiting, running and ended tasks.

    q or Ctrl-C exits. In a pipe, with --json, and on a terminal that can't move its cursor, it
    prints the state once.

    Example: buquet top
    """
    clock = SystemClock()
    with _quit_key(clock) as wait:
        budget = Budget(clock, wait)
        with session.queue(on_request=budget.spend) as queue:
            console = show.terminal()
            if session.as_json:
                show.say_json(stats_as_json(count(session, queue, queue_name)))
            elif console is None or console.is_dumb_terminal:
                show_stats(count(session, queue, queue_name), queue.now())
            else:
                select(
                    session, queue, {"queue_name": split_names(queue_name)}
                )  # it may import the app
                _run(queue, budget, console, split_names(queue_name))


def _run(queue: Queue, budget: Budget, console: Console, names: tuple[str, ...] | None) -> None:
    with (
        suppress(KeyboardInterrupt),
        Live(console=console, screen=True, auto_refresh=False) as live,
    ):
        while True:
            lines = _screen(queue, console.width, names)
            live.update(Group(*lines[: console.height - 1]), refresh=True)
            if budget.pause(POLL_SECONDS):
                return


def _screen(queue: Queue, width: int, names: tuple[str, ...] | None = None) -> list[Text]:
    workers, now = queue.inspector.named(queue.workers()), queue.now()
    only = QueueFilter(names, queue.inspector.queue_by_type(workers)) if names else None
    found = queue.inspector.stats(workers, only)
    lately = stats.ended_lately(workers, now, minutes=MINUTES)
    ended = ", ".join(f"{sum(getattr(each, name) for each in lately):,} {name}" for name in _ENDS)
    head = [
        (f"{url_of(queue.store)}  {texts.absolute(now)}  q: quit", "dim"),
        (headline(found), ""),
        (f"last {MINUTES} minutes: {ended}", ""),
        (f"  as live workers report{' for all queues' if names else ''}", "dim"),
    ]
    if found.paused:
        head.append((f"paused: {', '.join(found.paused)}", "yellow"))
    if only and only.notice:
        head += [(line, "yellow") for line in textwrap.wrap(only.notice, width)]
    if found.unserved:
        head.append((unserved(found, width), "yellow"))
    if notice := stats.late_in(found).notice:
        head.append((notice, "yellow"))
    return [
        *(Text(truncate(texts.clean(text), width), style) for text, style in head),
        Text(),
        *table_lines(found, now, width),
        *limit_lines(found, width),
        Text(),
        *_running(workers, found, only, now, width),
    ]


def _running(
    workers: Iterable[WorkerRecord],
    found: Stats,
    only: QueueFilter | None,
    now: datetime,
    width: int,
) -> Iterator[Text]:
    """Yield a line for each running task. Tasks that report progress come first."""
    tasks = [
        (task_id, record)
        for record in workers
        if not record.is_lapsed_at(now)
        for task_id in record.running
        if not only or all(map(only.has, stats.types_of_running(record, task_id, found.by_name)))
    ]
    for task_id, record in sorted(tasks, key=lambda each: each[0] not in each[1].progress):
        line = append_if_room(running_line(record, task_id, width), texts.clean(record.id), width)
        yield Text(truncate(line, width), "cyan")


# --- keys


@contextmanager
def _quit_key(clock: Clock) -> Iterator[Callable[[float], bool]]:
    """Yield a function that waits for some seconds, and returns whether q was pressed."""
    if sys.stdin is None or not sys.stdin.isatty():
        yield clock.event().wait
        return
    import termios  # noqa: PLC0415 -- Windows has none
    import tty  # noqa: PLC0415

    terminal = sys.stdin.fileno()

    def wait(seconds: float) -> bool:
        ready, _, _ = wait_for_input([terminal], [], [], seconds)
        return bool(ready) and os.read(terminal, 64)[:1] in (b"q", b"Q", b"")

    before = termios.tcgetattr(terminal)
    try:
        tty.setcbreak(terminal)
        yield wait
    finally:
        termios.tcsetattr(terminal, termios.TCSADRAIN, before)
