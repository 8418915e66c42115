"""The commands `config show` and `config path`."""

from collections.abc import Iterator
from typing import Any

import typer

from buquet.cli.output import show
from buquet.cli.output.tables import show_columns
from buquet.cli.session import Session
from buquet.cli.settings import config_file_of, configurable_options, parameter_source
from buquet.core import texts
from buquet.process.exits import FAILED
from buquet.store.names import redacted


def show_config(session: Session) -> None:
    """Show all settings, and where each value comes from.

    Example: buquet config show
    """
    rows = [
        (name, _without_credentials(value), where)
        for name, value, where in _configured_options(session.root_context)
    ]
    if session.as_json:
        show.say_json([dict(zip(("name", "value", "from"), row, strict=True)) for row in rows])
        return
    plain = [(name, _value_text(value), texts.clean(where)) for name, value, where in rows]
    if show.terminal():
        show_columns(("SETTING", "VALUE", "FROM"), plain)
    else:
        for row in plain:
            show.print_fields(*row)


def show_path(session: Session) -> None:
    """Show which configuration file is used in this directory.

    Example: buquet config path
    """
    path = config_file_of(session.root_context).path
    if path is None:
        session.print_result({"path": None})
        show.note(
            "There is no configuration file: no buquet.toml, and no pyproject.toml with a "
            "[tool.buquet] table."
        )
        raise typer.Exit(FAILED)
    session.print_result({"path": str(path)}, str(path))


def _without_credentials(value: Any) -> Any:
    if isinstance(value, list):
        return [_without_credentials(item) for item in value]
    is_url = isinstance(value, str) and "://" in value
    return redacted(value) if is_url else value


def _value_text(value: Any) -> str:
    return texts.clean(",".join(value) if isinstance(value, list) else value)


def _configured_options(
    context: Any, names: tuple[str, ...] = ()
) -> Iterator[tuple[str, Any, str]]:
    """Yield the name, value and source of each option that is set, subcommands included."""
    settings = config_file_of(context)
    for name, option in configurable_options(context.command).items():
        key = ".".join([*names, name])
        match parameter_source(context, option.name):
            case "COMMANDLINE":
                yield key, context.params[option.name], "the command line"
            case "ENVIRONMENT":
                yield key, option.resolve_envvar_value(context), option.envvar
            case "DEFAULT_MAP":
                setting = settings.options[*names, option.name]
                yield key, setting.value, f"{settings.path}: {setting.dotted_key}"
    for name, command in getattr(context.command, "commands", {}).items():
        below = command.make_context(name, [], parent=context, resilient_parsing=True)
        yield from _configured_options(below, (*names, name))
