"""Adapts typer's commands to buquet's help, error messages and exit codes."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, cast

import typer
from typer.core import TyperCommand, TyperGroup

from buquet.cli.output import show
from buquet.cli.settings import set_envvar_names, settings_of, source_of
from buquet.errors import ConfigurationError, shortened
from buquet.process import stdout
from buquet.process.exits import BROKEN_PIPE, DONE, FAILED, USAGE, explain, one_line, show_traceback

# Which package the class is from depends on the version of typer; that it is the base does not.
UsageError = cast(type[typer.BadParameter], typer.BadParameter.__base__)


class _WithHelp:
    """Handles errors while help is written, such as a closed pipe or a full disk."""

    def make_context(self, *args: Any, **extra: Any) -> Any:
        """Parse the arguments, and print the help for `--help`."""
        with _exit_on_broken_pipe(), stdout.writing():
            return super().make_context(*args, **extra)  # type: ignore[misc]


class Group(_WithHelp, TyperGroup):
    """A group of commands, such as `schedule`."""


class Program(Group):
    """The root command, with buquet's own error messages and exit codes."""

    def main(
        self,
        args: Sequence[str] | None = None,
        prog_name: str | None = None,  # noqa: ARG002 -- also where it is called by another name
        complete_var: str | None = None,
        standalone_mode: bool = True,  # noqa: ARG002 -- it is always us who end
        windows_expand_args: bool = True,
        **extra: Any,
    ) -> Any:
        """Run a command and exit with its code."""
        stdout.escape_unencodable()
        if "_BUQUET_COMPLETE" in os.environ:
            os.environ["COLUMNS"] = "10000"  # a shell takes each line of a help text for a word
        debug = "--debug" in (sys.argv[1:] if args is None else args)
        try:
            code = super().main(
                args,
                "buquet",
                complete_var,
                standalone_mode=False,
                windows_expand_args=windows_expand_args,
                **extra,
            )
        except Exception as error:  # noqa: BLE001 -- the outermost place: from here on there is only the user
            code = _explain(error, debug=debug)
        sys.exit(code if isinstance(code, int) else DONE)

    def parse_args(self, ctx: Any, args: list[str]) -> Any:
        """Parse the global options, and reject an invalid configuration file."""
        set_envvar_names(ctx)
        asks_for_help = not {"-h", "--help"}.isdisjoint(args)
        rest = super().parse_args(ctx, args)
        faults = settings_of(ctx).faults
        if faults and not (asks_for_help or ctx.resilient_parsing):
            for fault in faults[:-1]:
                show.error(one_line(shortened(fault)))
            raise ConfigurationError(faults[-1])
        return rest

    def invoke(self, ctx: Any) -> Any:
        """Run a command."""
        with _exit_on_broken_pipe():
            result = super().invoke(ctx)
            stdout.flush()
            return result


_COMMON = {"--url", "--json", "--quiet", "--debug"}


class Command(_WithHelp, TyperCommand):
    """A command whose help is short.

    Arguments are shown as they are typed, without braces and Python types; the options that all
    commands share fill one line.
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        for each in self._arguments():
            vars(each)["display_type_rich"] = lambda ctx: None  # noqa: ARG005 -- as typer calls it
        for each in self.params:
            if not _COMMON.isdisjoint(each.opts):
                vars(each)["get_help_record"] = lambda ctx: None  # noqa: ARG005
        self.epilog = "See buquet --help for --url, --json, --quiet and --debug."

    def parse_args(self, ctx: Any, args: list[str]) -> Any:
        """Read the arguments."""
        set_envvar_names(ctx)
        return super().parse_args(ctx, args)

    def collect_usage_pieces(self, ctx: Any) -> list[str]:  # noqa: ARG002 -- as typer calls it
        """Return the parts of the usage line."""
        return ["[OPTIONS]", *(str(each.metavar) for each in self._arguments())]

    def _arguments(self) -> list[Any]:
        return [each for each in self.params if each.param_type_name == "argument"]


@contextmanager
def _exit_on_broken_pipe() -> Iterator[None]:
    try:
        yield
    except BrokenPipeError:
        stdout.discard_output()
        raise typer.Exit(BROKEN_PIPE) from None


def _explain(error: Exception, *, debug: bool) -> int:
    """Report an error in one line, those of typer included. Return the exit code."""
    if not isinstance(error, (UsageError, typer.Abort)):
        return explain(error, debug=debug)
    if debug:
        show_traceback(error)
    if isinstance(error, typer.Abort):
        show.error("Aborted.")
        return FAILED
    show.error(_usage_message(error))
    return USAGE


def _usage_message(error: Exception) -> str:
    """Return the message for a usage error, with a pointer to the help."""
    context = getattr(error, "ctx", None)
    path = context.command_path if context else "buquet"
    text = one_line(shortened(_describe_usage_error(error, context)))
    stop = "" if text.endswith((".", "?")) else "."
    return f"{text}{stop} See '{path} --help'."


def _describe_usage_error(error: Any, context: Any) -> str:
    """Describe a usage error, including invalid variables and misplaced global options."""
    if context is None:
        return str(error.format_message())
    option: Any = getattr(error, "param", None)
    name = getattr(error, "option_name", None)
    if option and source_of(context, option.name) == "ENVIRONMENT":
        value = option.resolve_envvar_value(context)
        reason = f"{value!r} is neither true nor false" if option.is_flag else error.message
        return f"Invalid value for {option.envvar}: {reason}"
    program = context.find_root()
    if context is not program and any(name in each.opts for each in program.command.params):
        return f"Put {name} before the command, right after 'buquet'"
    text = str(error.format_message())
    if text.startswith("Got unexpected extra argument"):
        given = text.partition(" (")[2].removesuffix(")")
        return (
            f"Unexpected argument {given!r}. Put the option name before it, and quote values that "
            "contain spaces"
        )
    return text
