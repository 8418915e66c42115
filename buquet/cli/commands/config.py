"""The commands `config show` and `config path`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import typer

from buquet.cli.output import show
from buquet.cli.output.tables import show_columns
from buquet.cli.session import Session
from buquet.cli.settings import Settings, options_of, settings_of, source_of
from buquet.core import texts
from buquet.process.exits import FAILED

Row = tuple[str, Any, str]
"""The name of an option, its value, and where it comes from."""


def show_config(session: Session) -> None:
    """Show all settings, and where each value comes from.

    Example: buquet config show
    """
    rows = list(_rows(settings_of(session.program), session.program, ()))
    if session.as_json:
        show.say_json(
            [{"name": name, "value": value, "from": where} for name, value, where in rows]
        )
        return
    plain = [(name, texts.clean(_text(value)), texts.clean(where)) for name, value, where in rows]
    if console := show.terminal():
        show_columns(("SETTING", "VALUE", "FROM"), plain, console)
    else:
        for row in plain:
            show.say_fields(*row)


def show_path(session: Session) -> None:
    """Show which configuration file is used in this directory.

    Example: buquet config path
    """
    path = settings_of(session.program).path
    if session.as_json:
        show.say_json({"path": None if path is None else str(path)})
    elif path is not None:
        show.say(str(path))
    if path is None:
        show.note(
            "There is no configuration file: no buquet.toml, and no pyproject.toml with a "
            "[tool.buquet] table."
        )
        raise typer.Exit(FAILED)


COMMANDS: dict[str, Callable[..., None]] = {"show": show_config, "path": show_path}


def _text(value: Any) -> str:
    return ",".join(value) if isinstance(value, list) else str(value)


def _rows(settings: Settings, context: Any, names: tuple[str, ...]) -> Iterator[Row]:
    """Yield the options of a command and its subcommands that differ from their defaults."""
    for name, option in options_of(context.command).items():
        key = ".".join([*names, name])
        match source_of(context, option.name):
            case "COMMANDLINE":
                yield key, context.params[option.name], "the command line"
            case "ENVIRONMENT":
                yield key, option.resolve_envvar_value(context), option.envvar
            case "DEFAULT_MAP":
                setting = settings.options[*names, option.name]
                yield key, setting.value, f"{settings.path}: {setting.place}"
    for name, command in getattr(context.command, "commands", {}).items():
        below = command.make_context(name, [], parent=context, resilient_parsing=True)
        yield from _rows(settings, below, (*names, name))
