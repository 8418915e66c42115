"""Tells peers which batches have no task left to claim.

A listing doesn't show that a batch is fully claimed, so every worker would read every long task in
vain. Each claim therefore stores *hints* in its batch: hashes of the fully claimed entries that its
worker knows of. A peer that reads this batch can skip those entries.
"""

from collections.abc import Sequence
from zlib import crc32

from attrs import define, field

MAX_CLAIM_HINTS = 200
"""The most hashes of fully claimed entries that a claim stores in its batch, for peers to skip."""


@define(eq=False)
class ClaimHints:
    """The entries in a worker's table that have no task left to claim."""

    _hashes: dict[str, str] = field(factory=dict)
    """By the keys of the entries, oldest first."""

    def add(self, key: str) -> None:
        """Record that an entry is fully claimed."""
        self._hashes[key] = _hash_entry_key(key)

    def remove(self, key: str) -> None:
        """Forget an entry, if it is recorded."""
        self._hashes.pop(key, None)

    def encode(self) -> str:
        """Return the hints for a claim to store: the newest hashes, separated by spaces."""
        return " ".join([*self._hashes.values()][-MAX_CLAIM_HINTS:])


def hinted_keys(hints: str, keys: Sequence[str]) -> list[str]:
    """Return those of the entries' keys that a peer's hints report as fully claimed."""
    hashes = set(hints.split(" ", MAX_CLAIM_HINTS))
    return [key for key in keys if _hash_entry_key(key) in hashes]


def _hash_entry_key(key: str) -> str:
    return f"{crc32(key.encode()):x}"
