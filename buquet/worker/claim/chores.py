"""Does the small jobs that other tasks wait for: dependency checks, slot returns and deletes."""

import math
from contextlib import suppress

from attrs import define, field

from buquet.core import timing
from buquet.core.commit import Commit
from buquet.errors import BuquetError
from buquet.ledger.reader import Loaded
from buquet.worker.claim.claimed_batch import ClaimContext
from buquet.worker.claim.write import Write, write_group
from buquet.worker.dispatcher import MAX_CHORE_WAIT_SECONDS, Chore
from buquet.worker.messages import LimitRequest

ENTRY_DELETE_DELAY_SECONDS = 0.2
"""How long the index entries of finished batches are collected, to be deleted in one request. It is
short, because other workers still list and read them meanwhile."""

LAZY_ENTRY_DELETE_DELAY_SECONDS = 1.0
"""The same delay for a worker that has no peers, or whose store is overloaded. Prompt deletes would
use a fifth of a small server's capacity."""

MAX_ENTRY_DELETE_DELAY_SECONDS = 4.0
"""The longest delay before the index entry of a long task is deleted. The delay is half of the
task's run time, up to this limit. Long tasks finish far apart, so without a delay each would pay
for its own journal record. The limit is shorter than the store's own delay for deletes, after which
a poll or a claim would send the delete, and have to wait for it."""

MAX_DELAYED_ENTRIES = 4
"""How many entries may get that longer delay. The number is small, because estimated counts mistake
these entries for pending tasks."""

FINAL_CHORES_SECONDS = 2.0
"""For how long a stopping worker keeps starting chores. If any are left, a sweep checks the
dependents later, and the worker's slots become free when its lease ends."""


@define(eq=False)
class Chores:
    """Runs dependency checks, returns unused slots, and deletes dropped index entries."""

    _context: ClaimContext
    delete_entries_at: float = field(default=math.inf, init=False)
    """When to delete the index entries that commits have made obsolete, in monotonic seconds."""
    _delayed_entries: int = field(default=0, init=False)

    def do(self, chore: Chore, *, may_claim: bool = False) -> None:
        """Do a chore. Only a pool thread may claim the tasks that the chore unblocks."""
        if isinstance(chore, LimitRequest):
            self._context.limits.ask(chore)
        else:
            # The check may cancel tasks, whose own dependents a crash would then leave waiting.
            self._context.lock_file.update()
            check_and_claim = self._check_dependencies_and_claim if may_claim else None
            self._context.dispatcher.dependency_checks.do(chore, check_and_claim)

    def _check_dependencies_and_claim(self, loaded: Loaded) -> bool:
        """Check a batch's dependencies, and claim its unblocked tasks in the same write.

        Return False without writing if its tasks may not start, another batch goes first, or
        this worker already has a claimed batch with its id.
        """
        context = self._context
        with context.dispatcher.scheduling() as scheduler:
            is_next = not (
                scheduler.verdict(loaded.batch.task_type).reason
                or scheduler.has_rival(loaded.batch.priority)
            )
        if not is_next or context.batches.get(loaded.batch.id):
            return False
        write = Write(
            context.batches.open(context, loaded), is_for_claiming=True, checks_dependencies=True
        )
        write_group(context, [write])
        if write.error:
            raise write.error
        return write.has_begun

    def schedule_deletes(self, commit: Commit, *, is_urgent: bool) -> None:
        """Plan the deletion of the index entries that a commit has made obsolete."""
        seconds = ENTRY_DELETE_DELAY_SECONDS if is_urgent else LAZY_ENTRY_DELETE_DELAY_SECONDS
        ran = next((timing.ran(task, commit.at) for task, _ in commit.revisions), None)
        self._delayed_entries += 1
        if ran and self._delayed_entries <= MAX_DELAYED_ENTRIES:
            seconds = max(seconds, min(ran.total_seconds() / 2, MAX_ENTRY_DELETE_DELAY_SECONDS))
        self.delete_entries_at = min(
            self.delete_entries_at, self._context.ledger.store.clock.monotonic() + seconds
        )
        self._context.dispatcher.timer.wake(seconds)

    def do_overdue(self, now: float) -> None:
        """Do a chore that no pool thread has taken in time, and start the deletes that are due."""
        context = self._context
        if chore := context.dispatcher.take_chore(due_by=now - MAX_CHORE_WAIT_SECONDS):
            self.do(chore)
        if self.delete_entries_at <= now:
            self.delete_entries_at = math.inf
            self._delayed_entries = 0
            self.start_deletes()

    def start_deletes(self) -> None:
        """Delete the obsolete entries in a new thread, so that a stalled request delays no task."""
        self._context.start_delete_thread(self._delete_entries)

    def _delete_entries(self) -> None:
        # If this fails, the next process that reads the entries deletes them.
        with suppress(BuquetError):
            self._context.ledger.store.flush()

    def finish(self) -> None:
        """Do the chores that a stopping worker has left, and give back its slots."""
        clock = self._context.ledger.store.clock
        dispatcher = self._context.dispatcher
        end = clock.monotonic() + FINAL_CHORES_SECONDS
        dispatcher.release_idle_slots(at_once=True)
        while clock.monotonic() < end:
            chore = dispatcher.take_chore(due_by=math.inf)
            if chore is None:
                return
            self.do(chore)
