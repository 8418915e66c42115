"""The time, and a worker's threads. All layers of the scheduler read them."""

import math

from attrs import define, field


@define(eq=False)
class Load:
    """What the dispatcher has last reported."""

    threads: int
    now: float
    """The store's time, in epoch seconds."""
    monotonic: float = field(default=0.0, init=False)
    """The monotonic time, for waits that must not change when the store's clock is set."""
    idle_threads: int = field(default=0, init=False)
    """The threads that wait for a task, or soon will."""
    may_claim: bool = field(default=False, init=False)
    """Whether the worker's lease and state allow more claims."""
    patience: float = field(default=math.inf, init=False)
    """For how many seconds a burst would wait for a rate."""

    def update(
        self, now: float, monotonic: float, idle_threads: int, *, may_claim: bool, patience: float
    ) -> None:
        """Set the time, and the state of the threads."""
        self.now = now
        self.monotonic = monotonic
        self.idle_threads = idle_threads
        self.may_claim = may_claim
        self.patience = patience
