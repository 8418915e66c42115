"""Wakes the poll loop when the store announces a new entry."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager

from attrs import define

from buquet.clock import Clock
from buquet.core.keys import parse_entry
from buquet.store.notifications import NOTIFICATION_GAP_SECONDS, NotificationRate, Subscription
from buquet.worker.claim.claimed_batch import ClaimContext
from buquet.worker.dispatcher import Dispatcher
from buquet.worker.run.threads import Group, Threads

IDLE_WAIT_SECONDS = 3600.0

FLOOD_GAP_SECONDS = 2 * NOTIFICATION_GAP_SECONDS
"""If notifications are closer together than this, their sender may have left some out."""


@contextmanager
def listening(context: ClaimContext, threads: Threads) -> Iterator[None]:
    """Listen in a thread during the block, if the store has notifications."""
    subscribe = context.abilities.subscribe
    if context.is_burst or not (subscribe and context.ledger.doorbell.is_rung):
        yield
        return
    listener = _Listener(subscribe(), context.dispatcher, context.ledger.store.clock)
    threads.start(Group.SWEEPS, listener.run, "listener")
    try:
        yield
    finally:
        listener.stop()


@define(eq=False)
class _Listener:
    _subscription: Subscription
    _dispatcher: Dispatcher
    _clock: Clock
    _is_stopped: bool = False

    def stop(self) -> None:
        self._is_stopped = True
        self._subscription.interrupt()

    def run(self) -> None:
        rate = NotificationRate(self._clock)
        flood_until = 0.0
        # These are announced again after a flood, or its last tasks would wait for a regular poll.
        flood_keys: Sequence[str] = ()
        with closing(self._subscription):
            while not self._is_stopped:
                timeout = FLOOD_GAP_SECONDS if flood_keys else IDLE_WAIT_SECONDS
                keys = self._subscription.receive(timeout)
                now = self._clock.monotonic()
                if keys:
                    self._announce(keys)
                    flood_keys = keys if now < flood_until or len(keys) > 1 else ()
                    flood_until = now + FLOOD_GAP_SECONDS
                    rate.count()
                    self._clock.sleep(rate.seconds_to_wait())
                elif flood_keys and now >= flood_until:
                    self._announce(flood_keys)
                    flood_keys = ()

    def _announce(self, keys: Sequence[str]) -> None:
        entries = filter(None, map(parse_entry, keys))
        with self._dispatcher.scheduling() as scheduler:
            needs_poll = scheduler.entries_announced(entries)
        if needs_poll:
            self._dispatcher.timer.wake()
