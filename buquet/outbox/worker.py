"""The base class of the workers of Django projects and Flask apps."""

import math
from functools import partial

from buquet.outbox.backlog import Backlog
from buquet.outbox.relay import Relay
from buquet.worker import RunReport, Worker
from buquet.worker.run.run import Run

WAIT_BEFORE_PRUNING_SECONDS = 1.0
"""How long a starting worker's sweeper waits for the outbox. It then leaves pruning to its first
sweep, which a longer wait would delay."""


class RelayingWorker(Worker):
    """A worker that also submits the tasks that are left in its app's outbox.

    This is not done in a startup hook, because those hooks also run in each child process of
    isolated handlers.
    """

    _outbox_backlog: Backlog | None = None

    def _relays(self) -> list[Relay]:
        """Return a relay for each of the app's outbox tables."""
        raise NotImplementedError

    def _run_until(self, ends_at: float, *, burst: bool) -> RunReport:
        """Run tasks as `Worker.run` does, and meanwhile submit the rows in the outbox."""
        relays = self._relays()
        if not relays:
            return super()._run_until(ends_at, burst=burst)
        self._outbox_backlog = backlog = Backlog(self.queue, relays, ends_at=ends_at)
        if burst:
            backlog.relay()
        with backlog.relaying():
            return super()._run_until(ends_at, burst=burst)

    def _new_run(self, *, burst: bool = False, ends_at: float = math.inf) -> Run:
        run = super()._new_run(burst=burst, ends_at=ends_at)
        if backlog := self._outbox_backlog:  # an old row would bring its pruned task back
            run.may_prune_at_start = partial(
                backlog.wait_for_first_polls, WAIT_BEFORE_PRUNING_SECONDS
            )
        return run

    def drain(self, *, retries: bool = False, raise_errors: bool = False) -> RunReport:
        """Submit the rows in the outbox, then run the due tasks as `Worker.drain` does."""
        if self.queue.immediate is None:
            Backlog(self.queue, self._relays(), is_drain=True).relay()
        return super().drain(retries=retries, raise_errors=raise_errors)

    def stop(self, *, at_once: bool = False, wait: bool = False) -> None:
        """Stop submitting outbox rows, and stop the worker as `Worker.stop` does."""
        if self._outbox_backlog:
            self._outbox_backlog.stopping.set()
        super().stop(at_once=at_once, wait=wait)
