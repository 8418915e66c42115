"""Decides whether a call starts in the pool, or goes back to the queue at a shutdown."""

import mmap
from collections.abc import Iterator
from contextlib import contextmanager

MAX_CALLS = 1000
"""The most calls that a worker runs at the same time."""

_CLOSED = 0
"""The index of the byte that closes the gate. Each other byte belongs to one call."""


class Gate:
    """Memory that a worker shares with its forked children.

    A child also reports the start of a call through its pipe, but the worker may not have read that
    yet. A call marks its byte before it looks at the gate, so once the gate is closed, a call
    without a mark will never start.
    """

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, 1 + MAX_CALLS)
        self._free_tickets = list(range(1, 1 + MAX_CALLS))

    @property
    def is_closed(self) -> bool:
        """Whether calls may no longer start."""
        return bool(self._memory[_CLOSED])

    def close(self) -> None:
        """Let no more calls start."""
        self._memory[_CLOSED] = 1

    @contextmanager
    def ticket(self) -> Iterator[int]:
        """Reserve a byte for one call."""
        ticket = self._free_tickets.pop()
        self._memory[ticket] = 0
        try:
            yield ticket
        finally:
            self._free_tickets.append(ticket)

    def admit(self, ticket: int) -> bool:
        """Return whether a call may start, and note it if so."""
        if not self.is_closed:
            self._memory[ticket] = 1
        return not self.is_closed

    def has_admitted(self, ticket: int) -> bool:
        """Return whether a call may have started."""
        return bool(self._memory[ticket])
