"""A drain's one claim at a time: its room under limits, and its writes."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import chain

from attrs import define, evolve, field

from buquet.core import dependencies, transitions
from buquet.core.model import Batch, Task, changed
from buquet.core.records import Control
from buquet.core.transitions import Facts
from buquet.errors import BuquetError, Contention, StoreRefused
from buquet.handlers.limit import LimitKey
from buquet.ledger.ledger import MAX_TRIES, Edit, Ledger
from buquet.ledger.reader import Loaded
from buquet.worker.claim.claimed_batch import warn_of_lost_task
from buquet.worker.claim.claims import MAX_WRITE_FAILURES
from buquet.worker.claim.write import refused_outcome, warn_of_unwritten_results, with_outcomes
from buquet.worker.handlers import HandlerRegistry
from buquet.worker.jobs import Claim, Lease, Outcome, cut_off
from buquet.worker.messages import MayStartVerdict, SchedulerStatus, WaitReason
from buquet.worker.timer import Backoff


@define(eq=False)
class DrainClaims:
    """Claims a task, and stores its result. Each write is made at once, in the calling thread."""

    _worker_id: str
    _ledger: Ledger
    _registry: HandlerRegistry
    _lease: Lease
    _on_stored: Callable[[Loaded, dependencies.BatchesToWake], None]
    """Called after each write or lost race, with the stored batch and its dependents to check."""
    _claim: Claim | None = field(default=None, init=False)

    # --- for the heartbeat

    def all(self) -> list[Claim]:
        """Return the claim whose result has not been written, if there is one."""
        return [self._claim] if self._claim else []

    def status(self) -> SchedulerStatus:
        """Return the limit key whose slot the next heartbeat renews."""
        return SchedulerStatus(tuple(each.limit for each in self.all() if each.limit), ())

    def control_read(self, _control: Control, _before: Control) -> None:
        """Do nothing: a drain takes the pauses from its heartbeat."""

    def lose_slots(self) -> None:
        """Do nothing: a drain keeps no slot for a later task."""

    # --- limits

    @contextmanager
    def room_for(self, task: Task, limit: LimitKey | None) -> Iterator[MayStartVerdict]:
        """Yield whether a task's limits let it start. If they do, it has room within the block."""
        local = self._registry.usage.limit_of(self._registry.handler_of(task))
        now = self._ledger.store.clock.monotonic()
        opens_in = None
        with self._registry.usage_lock:
            if local and local.room(now) <= 0:
                opens_in = local.opens_in(now)
            elif local:
                local.take(1, now)
        if opens_in is not None:
            yield MayStartVerdict(WaitReason.LOCAL_LIMIT, self._ledger.now().timestamp() + opens_in)
            return
        verdict = MayStartVerdict(WaitReason.NOT_CLAIMING)

        def give_back_room() -> None:
            if not local:
                return
            with self._registry.usage_lock:  # or a lost update would change the limit for good
                if verdict.reason:
                    local.take(-1, now)
                else:
                    local.end()

        with ExitStack() as stack:
            stack.callback(give_back_room)
            verdict = self._take_shared(limit) if limit else MayStartVerdict()
            if limit and limit.limit.concurrency and not verdict.reason:
                stack.callback(self._give_back_slot, limit.key)
            yield verdict

    def _take_shared(self, key: LimitKey) -> MayStartVerdict:
        """Take a slot and a start of a shared limit, if it has both now."""
        ledger = self._ledger
        limit = key.limit
        for _ in ledger.tries(MAX_TRIES):
            saved = ledger.limits.read(key.key)
            now = ledger.now()
            old = ledger.limits.without_expired_holders(key.key, saved.record, now)
            if limit.concurrency and not old.slots_allowed_for(self._worker_id, limit.concurrency):
                break
            if limit.spacing:
                next_start = old.last_start + limit.spacing
                if next_start > now.timestamp():
                    return MayStartVerdict(WaitReason.SHARED_RATE, next_start)
            slots = 1 if limit.concurrency else None
            new = evolve(
                old.with_holder(self._worker_id, slots, self._lease.expires_at),
                name=limit.name,
                value=key.value[:200],
                concurrency=limit.concurrency,
                rate=limit.rate,
                last_start=now.timestamp() if limit.spacing else old.last_start,
                write=ledger.random_hex(12),
            )
            if ledger.limits.write(key.key, saved, new):
                return MayStartVerdict()
        return MayStartVerdict(WaitReason.SHARED_CONCURRENCY)

    def _give_back_slot(self, key: str) -> None:
        ledger = self._ledger
        for _ in ledger.tries(MAX_TRIES):
            saved = ledger.limits.read(key)
            new = saved.record.with_holder(self._worker_id, None, self._lease.expires_at)
            if ledger.limits.write(key, saved, evolve(new, write=ledger.random_hex(12))):
                return

    # --- writes

    def run(
        self, loaded: Loaded, task: Task, limit: str, run: Callable[[Claim], Outcome | None]
    ) -> None:
        """Claim a task unless it has changed, call `run`, and store the outcome."""

        def claim(batch: Batch, facts: Facts) -> Batch:
            def claimed(stored: Task) -> Task:
                if (stored.id, stored.version) != (task.id, task.version):
                    return stored
                lease_id = f"{facts.by}/{facts.tail}"
                until = self._lease.expires_at
                return transitions.claim(stored, facts, lease_id=lease_id, lease_expires_at=until)

            return transitions.change_tasks(batch, facts, claimed)

        loaded = self.write(loaded, claim)
        ours = loaded.batch.task(task.id)
        if ours is None or ours.worker_id != self._worker_id or not ours.lease_id:
            return
        self._claim = Claim(ours, self._ledger.store.clock.monotonic(), limit=limit)
        outcome = None
        try:
            outcome = run(self._claim)
        finally:
            self._store(loaded, outcome or cut_off(self._claim, "Ctrl-C interrupted this task."))
            self._claim = None
            # The outcome may hold a traceback that refers to this frame. That cycle would keep both
            # alive until the next garbage collection.
            del outcome

    def _store(self, loaded: Loaded, outcome: Outcome) -> None:
        """Store an outcome. Retry for about a minute, or the task would have to run again."""
        backoff = Backoff(self._ledger.store.clock)
        while True:
            try:
                return self._write_outcome(loaded, outcome)
            except BuquetError as error:
                if backoff.failures + 1 >= MAX_WRITE_FAILURES:
                    raise
                pause = backoff.fail(error)
                warn_of_unwritten_results(loaded.batch.id, 1, pause, error)
                self._ledger.store.clock.sleep(backoff.left())

    def _write_outcome(self, loaded: Loaded, outcome: Outcome) -> None:
        """Write an outcome, or a failed attempt if the store refuses that outcome.

        The outcome is blamed only if the store accepts the unchanged batch, and then refuses the
        outcome a second time.
        """
        with suppress(StoreRefused):
            return self._apply(loaded, outcome)
        loaded = self.write(loaded, lambda batch, _: changed(batch))
        try:
            return self._apply(loaded, outcome)
        except StoreRefused as error:
            return self._apply(loaded, refused_outcome(outcome.claim, error))

    def _apply(self, loaded: Loaded, outcome: Outcome) -> None:
        def edit(batch: Batch, facts: Facts) -> Batch:
            task = batch.task(outcome.claim.task.id)
            if not (task and outcome.claim.holds(task)):
                warn_of_lost_task(outcome.claim, task, self._worker_id)
            return with_outcomes(batch, [outcome], {}, facts)

        self.write(loaded, edit, outcome)

    def write(self, loaded: Loaded, edit: Edit, outcome: Outcome | None = None) -> Loaded:
        """Commit an edit of a batch, again after each lost race. Return the batch as it is stored.

        Raises:
            BuquetError: if the store fails, or all races are lost.
        """
        ledger = self._ledger
        errors = {outcome.claim.task.id: outcome.error} if outcome and outcome.error else {}
        # The first retry doesn't sleep. The cached batch may simply be outdated, and sleeping would
        # advance a test's fake clock.
        for _ in chain([0], ledger.tries(MAX_TRIES)):
            # Without jitter, retried tasks run in the same order every time.
            facts = evolve(ledger.facts(self._worker_id), jitter=0.0)
            new = edit(loaded.batch, facts)
            if new is loaded.batch:
                return loaded
            [answer] = ledger.commit_many([(loaded, new, facts, errors)])
            if isinstance(answer, BuquetError):
                raise answer
            if isinstance(answer, Loaded):
                self._on_stored(answer, dependencies.batches_to_wake(loaded.batch, new))
                return answer
            loaded = answer.current or evolve(loaded, batch=changed(loaded.batch, tasks=()))
            self._on_stored(loaded, {})
        raise Contention(loaded.batch.id, MAX_TRIES)
