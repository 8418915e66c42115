"""Parses the values of options."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timedelta
from enum import StrEnum
from typing import TypeVar

import typer

from buquet.cli.output import show
from buquet.core import durations, times
from buquet.core.model import TaskStatus
from buquet.core.transitions import NOTE_LIMIT
from buquet.errors import InvalidOptions

_Choice = TypeVar("_Choice", bound=StrEnum)
_Value = TypeVar("_Value")


def _for_typer(parse: Callable[[str], _Value]) -> Callable[[str], _Value]:
    """Return a parser that raises BadParameter, to which typer adds the name of the option."""

    def parse_text(text: str) -> _Value:
        try:
            return parse(text)
        except InvalidOptions as error:
            raise typer.BadParameter(str(error)) from error

    return parse_text


parse_moment = _for_typer(times.parse_time)
parse_span = _for_typer(durations.parse_duration)


@_for_typer
def parse_past(text: str) -> datetime | timedelta:
    """Parse a time, or how long ago it was."""
    if re.fullmatch(r"20\d\d(0[1-9]|1[0-2])?", text):
        show.warn(f"Reading {text} as {text} seconds ago. For a date, write e.g. {text[:4]}-01-01.")
    return times.parse_past(text)


def parse_names(text: str) -> str:
    """Return names with commas between them.

    Raises:
        BadParameter: if there is none, as when a variable of the shell is not set.
    """
    if not text.replace(",", "").strip():
        raise typer.BadParameter("it needs at least one name")
    return text


def parse_reason(text: str) -> str:
    """Return the reason for a change.

    Raises:
        BadParameter: if a history would not keep all of it.
    """
    if len(text) > NOTE_LIMIT:
        raise typer.BadParameter(f"it has {len(text):,} characters; the limit is {NOTE_LIMIT:,}")
    return text


def whole(low: int, high: int) -> Callable[[str | int], int]:
    """Return a parser of whole numbers, which raises BadParameter for anything else."""

    def parse(given: str | int) -> int:  # a default comes as a number
        text = str(given).strip()
        with suppress(ValueError):
            if low <= (number := int(text)) <= high:
                return number
        raise typer.BadParameter(f"{text[:40]!r} is not an integer from {low:,} to {high:,}")

    return parse


def one_of(choices: type[_Choice]) -> Callable[[str], _Choice]:
    """Return a parser of the values of an enum, which raises BadParameter for any other text."""

    def parse(text: str) -> _Choice:
        try:
            return choices(text.strip().lower())
        except ValueError as error:
            known = ", ".join(choices)
            raise typer.BadParameter(f"{text!r} is not one of {known}") from error

    return parse


def parse_status(text: str) -> TaskStatus:
    """Parse a status.

    Raises:
        BadParameter: if there is none of this name, or there are several in the text.
    """
    if "," in text:
        raise typer.BadParameter(f"{text!r} is more than one status. Repeat the option for each")
    return one_of(TaskStatus)(text)
