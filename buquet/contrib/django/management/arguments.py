"""Offers the options of buquet's commands through argparse, which Django uses."""

from __future__ import annotations

from argparse import ArgumentParser, ArgumentTypeError
from collections.abc import Callable
from typing import Any, get_type_hints

import typer
from attrs import fields
from typer.models import OptionInfo


def add_options(parser: ArgumentParser, group: type) -> None:
    """Add the options that an attrs class declares to a parser of argparse."""
    hints = get_type_hints(group, include_extras=True)
    for each in fields(group):
        option = hints[each.name].__metadata__[0]
        if not isinstance(option, OptionInfo):
            continue
        flag, text = f"--{each.name.replace('_', '-')}", (option.help or "").replace("%", "%%")
        if each.default is False:
            parser.add_argument(flag, action="store_true", help=text)
        else:
            parse = for_argparse(option.parser or str)
            action = "append" if hints[each.name].__origin__ == list[str] | None else "store"
            parser.add_argument(
                flag,
                action=action,
                type=parse,
                metavar=option.metavar,
                default=each.default,
                help=text,
            )


def for_argparse(parse: Callable[[str], Any]) -> Callable[[str], Any]:
    """Return a parser that raises the errors that argparse expects."""

    def parse_text(text: str) -> Any:
        try:
            return parse(text)
        except typer.BadParameter as error:
            raise ArgumentTypeError(error.message) from error

    return parse_text
