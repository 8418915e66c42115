"""Resolves the task ids that were typed, or piped in as lines, `buquet list` output or CSV."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Iterator

from buquet.cli import reading
from buquet.cli.output import show
from buquet.client.queue import Queue
from buquet.errors import BuquetError, InvalidOptions, StoreError

_WHOLE = re.compile(r"(?:[0-9a-f]-?){32}", re.IGNORECASE)
_SHORT = re.compile(r"[0-9a-f]{4}[0-9a-f-]{0,31}", re.IGNORECASE)
_HEADING = re.compile(r"(?:task[ _-]?)?ids?|sep=", re.IGNORECASE)
_DELIMITER = re.compile(r"[,;]")


def read_ids(given: Iterable[str]) -> list[str]:
    """Return the given ids, with `-` replaced by the ids on stdin."""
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


def find_ids(queue: Queue, typed: Iterable[str]) -> tuple[list[str], list[BuquetError]]:
    """Return the full ids, and an error for each task that was not found.

    A `-` stands for the ids on stdin.

    Raises:
        StoreError: if the store can't be used.
    """
    found: list[str] = []
    errors: list[BuquetError] = []
    for each in read_ids(typed):
        try:
            found.append(queue.inspector.whole_id(each))
        except StoreError:
            raise
        except BuquetError as error:
            errors.append(error)
    return found, errors


def find_dependencies(queue: Queue, typed: Iterable[str]) -> list[str]:
    """Return the full ids for `--depends-on`.

    An empty list is an error, since the command before the pipe may have failed.
    """
    if found := [queue.inspector.whole_id(each) for each in read_ids(typed)]:
        return found
    raise InvalidOptions("--depends-on found no ids on stdin. Nothing was submitted.")
