"""The command `submit`."""

from __future__ import annotations

from typing import Annotated

import typer

from buquet.cli.options import (
    Delay,
    DependsOn,
    ExpiresAt,
    Input,
    MaxRetries,
    NewType,
    Priority,
    ScheduleAt,
    Timeout,
    Ttl,
)
from buquet.cli.output import show
from buquet.cli.output.report import ids_to_stderr_on_failure, report_new
from buquet.cli.reading import read_input
from buquet.cli.session import Session
from buquet.cli.task_ids import find_dependencies
from buquet.errors import InvalidOptions
from buquet.handlers.options import SubmitOptions


def submit(  # noqa: PLR0913 -- each is an option of the command
    session: Session,
    *,
    task_type: NewType,
    given_input: Input = "null",
    ttl: Ttl = None,
    expires_at: ExpiresAt = None,
    delay: Delay = None,
    schedule_at: ScheduleAt = None,
    priority: Priority = 0,
    max_retries: MaxRetries = 3,
    timeout: Timeout = None,
    unique: Annotated[
        str | None,
        typer.Option(
            metavar="KEY", help="Submit nothing if a task of this type with this key is unfinished."
        ),
    ] = None,
    depends_on: DependsOn = None,
    on_dependency_failure: Annotated[
        str,
        typer.Option(metavar="cancel|run", help="What to do if a dependency does not complete."),
    ] = "cancel",
) -> None:
    """Submit a task and print its id.

    A time such as 2026-12-24T17:00 is local time. With a Z at the end, it is UTC.

    Example: buquet submit -t send_reminder -i 123 --ttl 1h
    """
    options: SubmitOptions = session.given(
        ttl=ttl,
        expires_at=expires_at,
        delay=delay,
        schedule_at=schedule_at,
        priority=priority,
        max_retries=max_retries,
        timeout_seconds=None if timeout is None else timeout.total_seconds(),
        unique=unique,
        on_dependency_failure=on_dependency_failure,
    )
    if given_input == "-" and "-" in (depends_on or ()):
        raise InvalidOptions("Only one of --input and --depends-on can read stdin.")
    value = read_input(given_input)
    with session.queue(is_new=True) as queue:
        if depends_on:
            options["depends_on"] = find_dependencies(queue, depends_on)
        task_type, value, options = session.stored_call((task_type, value, options))
        task = queue.submit(task_type, value, **options)
        if task.is_duplicate:
            key = f"the key {unique!r} and is unfinished" if unique else "the function's key"
            show.note(f"Nothing was stored: this task has {key}.")
        with ids_to_stderr_on_failure([task.id], "stored"):
            if session.as_json:
                show.say_json(task.to_dict())
            report_new(session, [task], queue)
