"""Reads task ids from stdin: plain lines, the output of `buquet list`, or CSV."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Iterator

from buquet.cli import reading
from buquet.cli.output import show
from buquet.errors import InvalidOptions

_WHOLE = re.compile(r"(?:[0-9a-f]-?){32}", re.IGNORECASE)
_SHORT = re.compile(r"[0-9a-f]{4}[0-9a-f-]{0,31}", re.IGNORECASE)
_HEADING = re.compile(r"(?:task[ _-]?)?ids?|sep=", re.IGNORECASE)
_DELIMITER = re.compile(r"[,;]")


def read_ids(given: Iterable[str]) -> list[str]:
    """Return the given ids. `-` stands for ids on stdin.

    Raises:
        InvalidOptions: if stdin can't be read, is too large, or is not a list of ids.
    """
    return [found for each in given for found in (_from_stdin() if each == "-" else [each])]


def _from_stdin() -> Iterator[str]:
    saved = reading.joined(reading.chunks(reading.stdin("ids")), "The list of ids")
    text = saved.decode("utf-8", "replace")
    if text.lstrip().startswith(("[", "{")):
        raise InvalidOptions("Expected ids on stdin, but got JSON. Pass one id per line.")
    ignored: list[str] = []
    for cells in _rows(text):
        if whole := [cell for cell in cells if _WHOLE.fullmatch(cell)]:
            yield from whole  # beside these, digits in the first cell are a row or order number
        elif cells and cells[0] and not any(map(_HEADING.fullmatch, cells)):
            first, *others = cells[0].split()
            yield first
            yield from filter(_WHOLE.fullmatch, others)
            ignored += (
                word for word in others if _SHORT.fullmatch(word) and not _WHOLE.match(word)
            )
    if ignored:
        more = f" and {len(ignored) - 1:,} more" if ignored[1:] else ""
        show.warn(
            f"Ignored {ignored[0]!r}{more}: after the first field of a line, only whole ids count. "
            "Put each short id on its own line."
        )


def _rows(text: str) -> Iterator[list[str]]:
    lines = text.split("\n")
    if "\t" in text:  # the other fields of `buquet list` may mention other tasks
        lines = [line.partition("\t")[0] for line in lines]
    delimiter = next((found[0] for found in map(_DELIMITER.search, lines) if found), ",")
    try:
        for row in csv.reader(lines, delimiter=delimiter, skipinitialspace=True, strict=True):
            yield [cell.strip().strip("'") for cell in row]
    except csv.Error as error:
        raise InvalidOptions(f"Can't read the ids on stdin: {error}. Pass one per line.") from error
