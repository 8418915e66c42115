"""Packs lists of task ids into short strings: `{id}+99` is a task and the next 99 of its batch."""

import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Any

_RUN_PATTERN = r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}(?:\+[0-9]{1,5})?"
_PACKED_IDS = re.compile(rf"{_RUN_PATTERN}(?: {_RUN_PATTERN})*+")


def pack(ids: Iterable[str]) -> str:
    """Pack ids into a string, in their order."""
    runs: list[str] = []
    first = ""
    more = 0
    for task_id in ids:
        is_same_batch = first[:-4] == task_id[:-4]
        if is_same_batch and int(task_id[-4:], 16) == int(first[-4:], 16) + more + 1:
            more += 1
            runs[-1] = f"{first}+{more}"
        else:
            first = task_id
            more = 0
            runs.append(task_id)
    return " ".join(runs)


def unpack(runs: str) -> Iterator[str]:
    """Iterate over the ids in a packed string."""
    for run in runs.split():
        first, _, more = run.partition("+")
        start = int(first[-4:], 16)
        for number in range(start, start + int(more or 0) + 1):
            yield f"{first[:-4]}{number:04x}"


@lru_cache(maxsize=8)
def by_batch(runs: str) -> dict[str, str]:
    """Split a string of packed task ids by batch. Return the packed ids of each, by batch id.

    The batches are in order of first appearance.
    """
    found: dict[str, list[str]] = {}
    for run in runs.split():
        found.setdefault(f"{run[:32]}0000", []).append(run)
    return {batch_id: " ".join(own) for batch_id, own in found.items()}


def check(_: object, __: object, runs: Any) -> None:
    """Raise `ValueError` unless a value is a string of packed ids. This is an attrs validator."""
    if runs is not None and not _PACKED_IDS.fullmatch(runs):
        raise ValueError("its list of dependencies is not valid")
