"""The commands. Each is imported when it is first looked up, so that `buquet` starts quickly."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cache
from pkgutil import resolve_name
from typing import Any

import typer

from buquet.cli.output import show
from buquet.cli.program import Command, Group
from buquet.cli.session import with_session

COMMANDS = {
    "demo": "demo:demo",
    "submit": "submit:submit",
    "submit-many": "submit_many:submit_many",
    "status": "tasks:status",
    "list": "tasks:list_tasks",
    "history": "tasks:history",
    "wait": "tasks:wait",
    "run-now": "changes:run_now",
    "cancel": "changes:cancel",
    "expire": "changes:expire",
    "replay": "changes:replay",
    "resubmit": "changes:resubmit",
    "archive": "changes:archive",
    "pause": "pause:pause",
    "resume": "pause:resume",
    "prune": "prune:prune",
    "compact": "prune:compact",
    "worker": "worker:worker",
    "sweep": "sweep:sweep",
    "sweeper": "sweeper:sweeper",
    "stats": "stats:stats",
    "top": "top:top",
    "dashboard": "dashboard:dashboard",
    "tail": "tail:tail",
    "doctor": "doctor:doctor",
    "workers": "workers:workers",
}
"""The module and function of each command, in the order of the help."""

GROUPS = {
    "config": ("Show the configuration.", "config:COMMANDS"),
    "schedule": ("Manage recurring tasks.", "schedules:COMMANDS"),
}
"""The help of each group, and the module and table of its commands."""


class LazyCommands(Mapping[str, Any]):
    """The commands and groups of one run of the program, by name."""

    def __init__(self) -> None:
        self._build = cache(_build)

    def __getitem__(self, name: str) -> Any:
        return self._build(name)

    def __iter__(self) -> Iterator[str]:
        return iter((*COMMANDS, *GROUPS))

    def __len__(self) -> int:
        return len(COMMANDS) + len(GROUPS)


def _build(name: str) -> Any:
    app = typer.Typer(name=name, cls=Group, add_completion=False, rich_markup_mode=None)
    if name in GROUPS:
        text, table = GROUPS[name]
        app.callback(help=text, invoke_without_command=True)(show_help)
        functions = resolve_name(f"{__name__}.{table}")
    else:
        functions = {name: resolve_name(f"{__name__}.{COMMANDS[name]}")}
    for command, function in functions.items():
        app.command(command, cls=Command)(with_session(function))
    return typer.main.get_command(app)


def show_help(context: typer.Context) -> None:
    """Show the help of a group that is called without a command."""
    if context.invoked_subcommand is None:
        show.say_fields(context.get_help())
