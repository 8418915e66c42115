"""The base class of the `buquet_*` commands."""

from collections.abc import Collection, Iterator, Mapping
from datetime import timedelta
from functools import cached_property
from typing import Any

from django.core.management.base import CommandParser

from buquet.cli.app import app, build_command
from buquet.cli.options import split_names
from buquet.contrib.django.management.base import QueueCommand


class Alias(QueueCommand):
    """Runs one command of `buquet`, and lets `call_command` pass its options as keywords."""

    command: str
    option_names: Collection[str]

    @cached_property
    def options(self) -> dict[str, Any]:
        """The command line's own declarations of the options, by name."""
        declared = build_command(app).commands[self.command].params
        return {each.name: each for each in declared if each.name in self.option_names}

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare the options to Django. Only buquet's own parsers check their values."""
        super().add_arguments(parser)
        for option in self.options.values():
            text = option.help.replace("%", "%%")
            if option.is_flag:
                parser.add_argument(option.opts[0], action="store_true", help=text)
            else:
                parser.add_argument(
                    option.opts[0],
                    action="append" if option.multiple else "store",
                    required=option.required,
                    default=option.default,
                    metavar=option.metavar,
                    help=text,
                )

    def handle(self, **given: Any) -> None:
        """Run the command."""
        arguments = [self.command, *self._as_arguments(given)]
        self.run_buquet(arguments, given, is_silent=not given["verbosity"])

    def _as_arguments(self, given: Mapping[str, Any]) -> Iterator[str]:
        """Yield the options as text, which the keywords of `call_command` need not be."""
        for name, option in self.options.items():
            value = given[name]
            flag = option.opts[0]
            if value is None or value == option.default:
                continue
            if option.is_flag:
                yield flag
            elif option.multiple:  # an empty list must be refused, and not select everything
                yield from (f"{flag}={each}" for each in split_names(value) or [""])
            elif isinstance(value, timedelta):
                yield f"{flag}={value.total_seconds():f}s"
            else:
                yield (
                    f"{flag}={value:.15g}" if isinstance(value, int | float) else f"{flag}={value}"
                )
