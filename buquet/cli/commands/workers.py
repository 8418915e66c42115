"""The command `workers`, which shows the workers of a queue."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from attrs import evolve
from rich.cells import cell_len
from rich.text import Text

from buquet.cli.commands.stats import note_pauses
from buquet.cli.output import show
from buquet.cli.output.tables import cell, percent, truncate, truncate_middle
from buquet.cli.session import Session
from buquet.core import texts
from buquet.core.records import DEFAULT_QUEUE, Progress, WorkerRecord, reported_queues
from buquet.core.times import json_values

_ID = 30
_PID = 7
_THREADS = 7
_RUNNING = 7
_HEARTBEAT = 10
_MAX_TASKS_SHOWN = 10
"""How many running tasks of a worker a terminal shows. Pipes and JSON get all."""


def workers(session: Session) -> None:
    """Show the workers: their state, and the tasks that they run.

    Example: buquet workers
    """
    with session.queue() as queue:
        found = sorted(queue.workers(), key=lambda record: (record.host, record.started_at))
        if session.as_json or show.terminal():
            found = list(queue.inspector.named(found))
        now, paused = queue.now(), queue.paused()
    note_pauses(paused)
    if session.as_json:
        show.say_json([as_json(record, now) for record in found])
    elif show.terminal() is None:
        for record in found:
            show.say_fields(*_plain_row(record, now))
    else:
        _show_table(found, now)


def as_json(record: WorkerRecord, now: datetime) -> dict[str, Any]:
    """Return a worker's record as JSON values.

    The tasks of a lapsed worker may have ended since, so they are not listed as running.
    """
    if record.is_lapsed_at(now):
        last = record.running
        record = evolve(record, running=(), names={}, progress={})
    else:
        last = ()
    return json_values(record, "recent") | {"state": state(record, now), "last_running": last}


def state(record: WorkerRecord, now: datetime) -> str:
    """Return "healthy" or "lapsed"."""
    return "lapsed" if record.is_lapsed_at(now) else "healthy"


def _plain_row(record: WorkerRecord, now: datetime) -> tuple[str, ...]:
    return (
        texts.clean(record.id),
        texts.clean(record.host),
        str(record.pid),
        str(record.threads),
        state(record, now),
        texts.absolute(record.heartbeat_at),
        ",".join(map(_id_and_progress, _tasks(record, now))) or "-",
    )


def _id_and_progress(task: tuple[str, Progress | None]) -> str:
    task_id, progress = task
    return (
        texts.clean(task_id) if progress is None else f"{texts.clean(task_id)}={percent(progress)}%"
    )


def _show_table(found: list[WorkerRecord], now: datetime) -> None:
    if not found:
        show.note("There are no workers.")
        return
    header = "  ".join(
        [
            cell("WORKER", _ID),
            "PID".rjust(_PID),
            "THREADS".rjust(_THREADS),
            "RUNNING".rjust(_RUNNING),
            cell("HEARTBEAT", _HEARTBEAT),
            "STATE",
        ]
    )
    show.say(Text(header, "bold"))
    for record in found:
        show.say(_row(record, now))
        if record.is_lapsed_at(now):
            _show_last_tasks(record)
        else:
            _show_queues(record)
            _show_lost_threads(record)
            _show_tasks(record, _tasks(record, now))


def _row(record: WorkerRecord, now: datetime) -> Text:
    row = Text(cell(truncate_middle(texts.clean(record.id), _ID), _ID))
    for number, width in (
        (record.pid, _PID),
        (record.threads, _THREADS),
        (len(_tasks(record, now)), _RUNNING),
    ):
        row.append(f"  {number!s:>{width}}")
    row.append(f"  {cell(texts.relative(record.heartbeat_at, now, units=1), _HEARTBEAT)}  ")
    return row.append(state(record, now), "bold red" if record.is_lapsed_at(now) else "green")


def _show_last_tasks(record: WorkerRecord) -> None:
    if record.running:
        had = texts.count(len(record.running), "task")
        show.say(Text(f"  had {had} at its last heartbeat; other workers take over", "dim"))


def _show_queues(record: WorkerRecord) -> None:
    known = reported_queues([record])
    if set(known.values()) - {DEFAULT_QUEUE}:
        served = sorted({known[each] for each in record.task_types if each in known})
        show.say(Text(f"  queues: {texts.clean(', '.join(served))}", "dim"), wrap=True)


def _show_lost_threads(record: WorkerRecord) -> None:
    if lost := record.counters.get("lost_threads", 0):
        threads = texts.count(lost, "thread")
        show.say(Text(f"  stuck in handlers past their timeouts: {threads}", "yellow"))


def running_line(record: WorkerRecord, task_id: str, width: int) -> str:
    """Return the id, name and progress of a running task. To fit, the name's module is cut."""
    progress = record.progress.get(task_id)
    done = "" if progress is None else f"  {percent(progress):>3}%"
    name = texts.clean(record.names.get(task_id, ""))
    line = (
        f"{task_id}  {truncate_middle(name, width - len(task_id) - 2 - len(done))}".rstrip() + done
    )
    return append_if_room(line, texts.clean(progress.text) if progress else "", width)


def append_if_room(line: str, rest: str, width: int) -> str:
    """Append as much of `rest` to a line as fits, unless that is too little to read."""
    room = width - cell_len(line) - 2
    return f"{line}  {truncate(rest, room)}" if rest and room >= min(cell_len(rest), 6) else line


def _show_tasks(record: WorkerRecord, tasks: list[tuple[str, Progress | None]]) -> None:
    console = show.terminal()
    width = console.width if console else 80
    for task_id, _ in tasks[:_MAX_TASKS_SHOWN]:
        show.say(Text(truncate(f"  {running_line(record, task_id, width - 2)}", width), "dim"))
    if len(tasks) > _MAX_TASKS_SHOWN:
        show.say(Text(f"  and {len(tasks) - _MAX_TASKS_SHOWN:,} more", "dim"))


def _tasks(record: WorkerRecord, now: datetime) -> list[tuple[str, Progress | None]]:
    if record.is_lapsed_at(now):
        return []
    return [(task_id, record.progress.get(task_id)) for task_id in record.running]
