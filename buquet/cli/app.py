"""The program `buquet`, with all its commands."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Annotated, Any

import typer
from attrs import fields_dict

from buquet.cli.commands import changes, config, pause, prune, schedules, stats, sweep, tasks
from buquet.cli.commands.compact import compact
from buquet.cli.commands.dashboard import dashboard
from buquet.cli.commands.demo import demo
from buquet.cli.commands.doctor import doctor
from buquet.cli.commands.submit import submit
from buquet.cli.commands.submit_many import submit_many
from buquet.cli.commands.tail import tail
from buquet.cli.commands.top import top
from buquet.cli.commands.worker import worker
from buquet.cli.commands.workers import workers
from buquet.cli.output import show
from buquet.cli.program import Command, Group, Program
from buquet.cli.session import Debug, Json, Quiet, Session, Url, with_session
from buquet.cli.settings import overridden, use_file
from buquet.process.exits import run_and_exit
from buquet.version import VERSION

app = typer.Typer(
    cls=Program,
    add_completion=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"], "auto_envvar_prefix": "BUQUET"},
)

COMMANDS: dict[str, Callable[..., None]] = {
    "demo": demo,
    "submit": submit,
    "submit-many": submit_many,
    "status": tasks.status,
    "list": tasks.list_tasks,
    "history": tasks.history,
    "wait": tasks.wait,
    "run-now": changes.run_now,
    "cancel": changes.cancel,
    "expire": changes.expire,
    "replay": changes.replay,
    "resubmit": changes.resubmit,
    "archive": changes.archive,
    "pause": pause.pause,
    "resume": pause.resume,
    "prune": prune.prune,
    "compact": compact,
    "worker": worker,
    "sweep": sweep.sweep,
    "sweeper": sweep.sweeper,
    "stats": stats.stats,
    "top": top,
    "dashboard": dashboard,
    "tail": tail,
    "doctor": doctor,
    "workers": workers,
}

GROUPS: dict[str, tuple[str, dict[str, Callable[..., None]]]] = {
    "config": ("Show the configuration.", config.COMMANDS),
    "schedule": ("Manage recurring tasks.", schedules.COMMANDS),
}


def _add(group: typer.Typer, commands: dict[str, Callable[..., None]]) -> None:
    for name, function in commands.items():
        group.command(name, cls=Command)(with_session(function))


def _show_help(context: typer.Context) -> None:
    if context.invoked_subcommand is None:
        show.say_fields(context.get_help())


_add(app, COMMANDS)
for name, (text, commands) in GROUPS.items():
    group = typer.Typer(cls=Group, help=text, callback=_show_help, invoke_without_command=True)
    _add(group, commands)
    app.add_typer(group, name=name)


def _show_version(asked: bool) -> None:
    if asked:
        show.say(f"buquet {VERSION}")
        raise typer.Exit


@app.callback(invoke_without_command=True)
def options(  # noqa: PLR0913 -- each is an option of the program
    context: typer.Context,
    *,
    url: Url = None,
    as_json: Json = False,
    quiet: Quiet = False,
    debug: Debug = False,
    profile: Annotated[  # noqa: ARG001 -- its callback does it
        str | None,
        typer.Option(
            metavar="NAME",
            help="Which profile of the configuration file to use.  [default: BUQUET_PROFILE]",
            callback=use_file,
            is_eager=True,  # the file has defaults for the others
        ),
    ] = None,
    endpoint_url: Annotated[str | None, typer.Option(hidden=True)] = None,
    app: Annotated[str | None, typer.Option(hidden=True)] = None,
    show_version: Annotated[  # noqa: ARG001 -- its callback does it
        bool,
        typer.Option(
            "--version", "-V", help="Show the version.", callback=_show_version, is_eager=True
        ),
    ] = False,
) -> None:
    """A task queue on an S3 bucket or a SQLite file, with deadlines: start by then, or never."""
    context.obj = Session(
        url=url,
        as_json=as_json,
        debug=debug,
        quiet=quiet,
        endpoint_url=endpoint_url,
        app=app,
        program=context,
    )
    if context.invoked_subcommand is None:
        show.say_fields(context.get_help())


def main(arguments: Sequence[str] | None = None) -> None:
    """Run a command, and exit on time, even if threads or children are left."""
    run_and_exit(lambda: app(arguments))


def defaults_of(name: str) -> tuple[Session, dict[str, Any]]:
    """Return the session and options that the environment and the file give to a command.

    Raises:
        ConfigurationError: if the file has mistakes.
        UsageError: if a variable has a wrong value.
    """
    program: Any = typer.main.get_command(app)
    root = program.make_context("buquet", [])
    context = program.commands[name].make_context(name, [], parent=root)
    for warning in overridden(context):
        show.warn(warning)
    common = {
        key: context.params.get(key) or value
        for key, value in root.params.items()
        if key in fields_dict(Session)
    }
    return Session(**common, program=root), context.params
