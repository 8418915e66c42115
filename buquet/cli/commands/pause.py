"""The commands `pause` and `resume`."""

from __future__ import annotations

from typing import Annotated

import typer

from buquet.cli.commands.workers import served_types
from buquet.cli.output import show
from buquet.cli.session import Session
from buquet.core.records import EVERYTHING

AnyType = Annotated[
    str | None,
    typer.Argument(metavar="[TYPE]", help="A task type or Django function.  [default: all types]"),
]


def pause(session: Session, *, task_type: AnyType = None) -> None:
    """Keep workers from starting tasks. Running tasks continue, and deadlines still apply.

    Example: buquet pause send_reminder
    """
    with session.queue() as queue:
        queue.pause(task_type)
        found = queue.inspector.stats(queue.workers())
        known = {*served_types(queue), *found.unfinished, *(each.name for each in found.by_name)}
    _report(session, "paused", task_type)
    if task_type is not None and task_type not in known:
        show.note("Check the spelling. No task with this name is waiting.")


def resume(session: Session, *, task_type: AnyType = None) -> None:
    """Let workers start paused tasks again.

    Example: buquet resume send_reminder
    """
    with session.queue() as queue:
        paused = queue.paused()
        queue.resume(task_type)
    if paused if task_type is None else task_type in paused:
        _report(session, "resumed", task_type)
    elif session.as_json:
        show.say_json({"resumed": None})
    else:
        show.note("Nothing was paused." if task_type is None else f"{task_type} was not paused.")


def _report(session: Session, done: str, task_type: str | None) -> None:
    if session.as_json:
        show.say_json({done: task_type or EVERYTHING})
    else:
        show.note(f"{task_type or 'Everything'} is {done}. Workers notice at their next heartbeat.")
