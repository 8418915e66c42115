"""A run without threads, for tests and scripts."""

from __future__ import annotations

import math
from operator import itemgetter

from buquet.core.slots import BLOCK
from buquet.worker.events import RunReport
from buquet.worker.run import STORE_AGAIN, Run


class Drain(Run):
    """Follows the same plan as any run, in the calling thread."""

    has_pool = False

    def drain(self, *, retries: bool = False) -> RunReport:
        """Do everything that is due in the calling thread, without timeouts or long waits.

        Args:
            retries: whether to wait for tasks that this run postpones.

        Raises:
            StoreError: if the store can't be reached.
        """
        with self._at_work(self.heartbeat.beat):
            try:
                self.poller.poll_once()
                while (
                    self._do_what_there_is()
                    or self._just_submitted.wait()
                    or (retries and self._wait_for_later())
                ):
                    self._write_what_is_left()
                    self.poller.poll_once()
                self.poller.raise_problem()
            finally:
                self._end_claims()
        with self.dispatcher.scheduling() as scheduler:
            return self._report(scheduler.count_due())

    def _wait_for_later(self) -> bool:
        """Wait until the first postponed task is due. Return whether there is one."""
        if not self._events.later:
            return False
        task_id, due = min(self._events.later.items(), key=itemgetter(1))
        wait = (due - self._ledger.now()).total_seconds()
        if wait <= 0:  # it is due, and may be held back by a shared rate
            with self.dispatcher.scheduling() as scheduler:
                wait = scheduler.next_start_in() + 0.0001
        if 0 < wait < math.inf:
            self._ledger.store.clock.sleep(wait)
        else:  # the last poll skipped it, so it is no longer ours; one more poll makes sure
            del self._events.later[task_id]
        self.heartbeat.beat()
        return True

    def _do_what_there_is(self) -> bool:
        has_worked = False
        while True:
            if not self.lease.allows_claims(self._ledger.now()):
                self.heartbeat.beat()
            if self.dispatcher.next_claim() is None:
                self.poller.step()
            job = self.dispatcher.next(block=False) or self.dispatcher.take_chore(math.inf)
            if job is None:
                if self._wait_for_rate():
                    continue
                return has_worked
            self.do(job)
            self._queue.hooks.run_pending()
            has_worked = True

    def _wait_for_rate(self) -> bool:
        """Wait if a shared rate is about to let a task start: it spaces even the first few."""
        if self.claims.problem():
            return False
        with self.dispatcher.scheduling() as scheduler:
            if scheduler.first() or scheduler.needs_refill():  # it just has
                return True
            seconds = scheduler.next_start_in()
        if seconds <= BLOCK:
            self._ledger.store.clock.sleep(seconds + 0.0001)
        return seconds <= BLOCK

    def _write_what_is_left(self) -> None:
        while self.claims.count_unwritten():
            if problem := self.claims.problem(only_hopeless=True):
                raise problem
            self._ledger.store.clock.sleep(STORE_AGAIN)
            self.claims.write_ready()
