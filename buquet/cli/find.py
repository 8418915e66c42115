"""Finds the tasks whose ids were typed or piped in."""

from __future__ import annotations

from collections.abc import Iterable

from buquet.cli.task_ids import read_ids
from buquet.client.query.ids import whole_id
from buquet.client.queue import Queue
from buquet.errors import BuquetError, InvalidOptions, StoreError


def find_ids(queue: Queue, typed: Iterable[str]) -> tuple[list[str], list[BuquetError]]:
    """Return the whole ids, and an error for each task that was not found.

    A `-` stands for the ids on stdin.

    Raises:
        StoreError: if the store can't be used.
    """
    found: list[str] = []
    errors: list[BuquetError] = []
    for each in read_ids(typed):
        try:
            found.append(whole_id(queue.inspector, each))
        except StoreError:
            raise
        except BuquetError as error:
            errors.append(error)
    return found, errors


def find_dependencies(queue: Queue, typed: Iterable[str]) -> list[str]:
    """Return the whole ids of `--depends-on`.

    Raises:
        InvalidOptions: if there are none: the command before the pipe may have failed.
    """
    if found := [whole_id(queue.inspector, each) for each in read_ids(typed)]:
        return found
    raise InvalidOptions("--depends-on found no ids on stdin. Nothing was submitted.")
