"""Lets a hook thread call the pool's hooks while handlers occupy every pool thread.

The calls stay in the pool's queue until that thread takes them, one at a time. If they were handed
over in bulk, the pool would run ahead of slow hooks, and a kill could skip any number of them.
"""

from collections.abc import Iterator

from attrs import define, field

from buquet.events.hooks import Call, HookRunner
from buquet.worker.run.hook_threads import HookThreads
from buquet.worker.timer import Timer


@define(eq=False)
class HookBackup:
    """Uses at most one hook thread, so that hanging hooks leave the other to expiry."""

    _hooks: HookRunner
    _hook_threads: HookThreads
    _poll_timer: Timer
    is_calling: bool = field(default=False, init=False)
    _oldest_call: Call | None = field(default=None, init=False)

    def check(self) -> None:
        """Start to make the pool's calls, if the pool has begun none since the last check."""
        previous_call = self._oldest_call
        self._oldest_call = self._hooks.oldest_pending()
        if previous_call and previous_call is self._oldest_call and not self.is_calling:
            self.is_calling = True
            self._hook_threads.add(self._take_calls())

    def _take_calls(self) -> Iterator[Call]:
        yield from self._hooks.take_each_pending()
        self.is_calling = False
        self._poll_timer.wake()  # a burst may be waiting for these calls
