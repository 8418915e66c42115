"""Collects the replies to a command, or the events for a monitor."""

import math
from collections.abc import Collection, Iterator
from contextlib import suppress

from msgspec.structs import replace

from buquet.contrib.celery.board import LIFE_SECONDS, Board, Inbox, Message
from buquet.errors import StoreError


class Reader:
    """Takes the messages from an inbox, and keeps it open.

    Args:
        awaited_nodes: for replies, the workers that are known to get the command.
    """

    def __init__(
        self, board: Board, inbox: Inbox, awaited_nodes: Collection[str] | None = None
    ) -> None:
        self._board = board
        self._inbox = inbox
        self._clock = board.ledger.store.clock
        self._awaited_nodes = set(awaited_nodes or ())
        self._is_for_events = awaited_nodes is None
        self._pause = board.pace.events if self._is_for_events else board.pace.replies
        self._look_at = -math.inf
        self._timeout_starts_at = -math.inf
        if not self._is_for_events:
            # Celery's timeouts assume that a command arrives immediately.
            self._timeout_starts_at = self._clock.monotonic() + board.pace.board + self._pause

    def batches(self, timeout: float | None) -> Iterator[list[Message]]:
        """Yield the messages of each look, for `timeout` seconds.

        Until each awaited worker has replied, the timeout starts only once all workers have had
        the time to read the board.
        """
        clock = self._clock
        start = max(clock.monotonic(), self._timeout_starts_at)
        end = math.inf if timeout is None else start + timeout
        while self._look_at <= end:
            clock.sleep(max(self._look_at - clock.monotonic(), 0))
            yield self._look()
        clock.sleep(max(end - clock.monotonic(), 0))
        if not self._is_for_events:  # a monitor calls again, and each look costs money
            yield self._look()

    def close(self) -> None:
        """Stop the workers' events. An inbox for replies just expires, which saves a write."""
        if self._is_for_events:
            with suppress(StoreError):  # then it expires too
                self._keep_open(0)
                self._board.take(self._inbox)

    def _look(self) -> list[Message]:
        self._look_at = self._clock.monotonic() + self._pause
        if self._inbox.until < self._board.now() + LIFE_SECONDS / 2:
            self._keep_open(LIFE_SECONDS)
        messages = self._board.take(self._inbox)
        if self._awaited_nodes:
            self._awaited_nodes -= {str(each.headers.get("hostname")) for each in messages}
            if not self._awaited_nodes:
                self._timeout_starts_at = -math.inf
        return messages

    def _keep_open(self, seconds: float) -> None:
        renewed = replace(self._inbox, until=self._board.now() + seconds)
        self._board.update(inbox=renewed)
        self._inbox = renewed
