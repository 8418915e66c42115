"""Stores the calls that have waited for a transaction, once it is committed.

Django and SQLAlchemy both use `store_calls`, with or without the outbox.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from datetime import timedelta
from functools import partial
from itertools import islice
from logging import Logger
from typing import Protocol

from attrs import define, evolve

from buquet.client.queue import Queue
from buquet.client.submit import slow_loops
from buquet.client.submit.build import Item
from buquet.client.transactions.calls import DeferredCall
from buquet.client.transactions.submits import DeferredSubmit, is_accepted
from buquet.concurrency.shield import shielded
from buquet.concurrency.threads import call_in_thread
from buquet.core.model import Task
from buquet.core.transitions import Facts
from buquet.errors import InvalidOptions, SubmitUnclear, UnknownDependency
from buquet.ledger.payloads import MAX_INLINE_BYTES
from buquet.store.location import has_round_trips
from buquet.store.patience import new_operation

MAX_CALLS_IN_ORDER = 8
"""A commit with up to this many calls to buckets stores them one by one. A site whose worker has
one thread may rely on their order."""

MAX_CALLS_UNDER_WAY = 16
"""The most calls of a larger commit that are stored at the same time."""

Finish = Callable[[], None]
"""Waits until a call is stored, and does the rest of its work in the caller's thread."""


OnSubmitted = Callable[[Item, Task], None]
"""Receives the first item of a stored submit, and its task."""


class Call(Protocol):
    """A call that waits for a commit: in memory, or as a row of the outbox."""

    queue: Queue
    deferred: DeferredCall

    def store(self) -> None:
        """Store the call, and wait for that."""

    def start(self, read_facts: Callable[[], Facts]) -> Finish:
        """Read the time of the submit with `read_facts`, then store the call in another thread."""


def report_submit(call: DeferredCall, tasks: Sequence[Task], on_submitted: OnSubmitted) -> None:
    """Call `on_submitted` if a call that has taken effect is a submit, and wasn't refused."""
    if isinstance(call, DeferredSubmit) and is_accepted(tasks[0]):
        on_submitted(call.item, tasks[0])


def store_in_this_thread(
    queue: Queue, call: DeferredCall, store: Callable[[], list[Task] | None]
) -> None:
    """Call `store`, which may give up and return None. In immediate mode, then run the tasks."""
    with queue.immediate.deferring_runs() if queue.immediate else nullcontext():
        started_at = queue.store.clock.monotonic()
        tasks = store()
        if isinstance(call, DeferredSubmit) and tasks:
            slow_loops.note_submit(queue.store, call.item.name, started_at)
            if queue.immediate:
                queue.immediate.run(tasks)
    if tasks is not None:
        call.notify(queue, tasks)


def is_remote(call: Call) -> bool:
    """Return whether a call goes to a remote store, for a worker to run."""
    return has_round_trips(call.queue.store) and not call.queue.immediate


def store_calls(calls: Sequence[Call], remote_count: int) -> None:
    """Store calls of one commit. Stop at the first call that fails on its own.

    `remote_count` says how many calls of the whole commit go to buckets.
    """
    is_parallel = remote_count > MAX_CALLS_IN_ORDER and len(calls) > 1
    parallel_calls = []
    for call in calls:
        if is_parallel and is_remote(call):
            parallel_calls.append(call)
        else:
            call.store()
    with ExitStack() as stack:
        for queue in {call.queue for call in parallel_calls}:
            stack.enter_context(queue.hooks.running_pending_on_exit())
        _store_in_parallel(parallel_calls)


def _store_in_parallel(calls: Sequence[Call]) -> None:
    later_call_count = len(calls)
    for calls_of_round in _rounds(calls):
        started: deque[Finish] = deque()
        try:
            for call in calls_of_round:
                later_call_count -= 1
                started.append(call.start(partial(_read_facts, call.queue, later_call_count)))
            while started:
                started.popleft()()
        except Exception:
            for finish in started:  # or nobody could say whether these calls are stored
                with suppress(Exception):
                    finish()
            raise


def _rounds(calls: Iterable[Call]) -> Iterator[list[Call]]:
    """Split calls into rounds, each of which is stored at the same time.

    Rounds start with one call and double, so that a slow machine doesn't open all its connections
    at once. A large input has the uplink to itself.
    """
    upcoming = iter(calls)
    window: list[Call] = []
    size = 1
    while window := [*window, *islice(upcoming, MAX_CALLS_UNDER_WAY - len(window))]:
        small = filter(_is_small, _unblocked_calls(window))
        current = list(islice(small, size)) if _is_small(window[0]) else window[:1]
        yield current
        window = [call for call in window if call not in current]
        size = max(size, 2 * len(current))


def _is_small(call: Call) -> bool:
    return call.deferred.size <= MAX_INLINE_BYTES


def _unblocked_calls(calls: Iterable[Call]) -> Iterator[Call]:
    """Yield the calls that share no batch with an earlier call.

    So calls with one key stay in order, a call waits for its dependencies, and the dependents of
    one task don't race to mark it.
    """
    earlier_batch_ids: set[str] = set()
    for call in calls:
        batch_ids = call.deferred.batch_ids
        if earlier_batch_ids.isdisjoint(batch_ids):
            yield call
        earlier_batch_ids |= batch_ids


def _read_facts(queue: Queue, later_call_count: int) -> Facts:
    """Return the facts for a call's write, with a time before that of all later calls.

    The store's clock stands still while its estimate is corrected, and equal due times would run in
    random order. So a call is backdated by a microsecond for each later call.
    """
    facts = queue.ledger.facts()
    return evolve(facts, now=facts.now - timedelta(microseconds=later_call_count))


@define(eq=False)
class DirectCall:
    """A call that only this process knows, so that it is lost unless it is stored now."""

    queue: Queue
    deferred: DeferredCall
    logger: Logger
    on_submitted: OnSubmitted = lambda _item, _task: None
    is_done: bool = False
    """Whether the call is stored, or its refusal is logged."""
    unclear_ids: tuple[str, ...] = ()
    """The id of its task, if it is unclear whether that is stored."""

    def store(self) -> None:
        """Store the call in this thread."""

        def store() -> list[Task]:
            with self.queue.hooks.running_pending_on_exit():
                tasks = new_operation().run(self.deferred.apply, self.queue)
            self._report_stored(tasks)
            return tasks

        with self._recording_outcome():
            store_in_this_thread(self.queue, self.deferred, store)

    def start(self, read_facts: Callable[[], Facts]) -> Finish:
        """Start to store the call in another thread."""
        write = partial(self.deferred.apply, self.queue, read_facts())
        with shielded():
            stored: Future[list[Task]] = call_in_thread(new_operation().run, write, name="submit")

        def finish() -> None:
            with self._recording_outcome():
                with shielded():
                    tasks = stored.result()
                self._report_stored(tasks)
                self.deferred.notify(self.queue, tasks)

        return finish

    def _report_stored(self, tasks: Sequence[Task]) -> None:
        self.is_done = True  # first, or an error from `on_submitted` would make it look unstored
        report_submit(self.deferred, tasks, self.on_submitted)

    @contextmanager
    def _recording_outcome(self) -> Iterator[None]:
        try:
            with logging_refusals(self.deferred, self.logger):
                yield
        except SubmitUnclear as error:
            self.unclear_ids = error.task_ids
            raise
        self.is_done = True


@contextmanager
def logging_refusals(call: DeferredCall, logger: Logger) -> Iterator[None]:
    """Log a call's refusal after a commit. An exception would lose the commit's later calls."""
    try:
        yield
    except (UnknownDependency, InvalidOptions) as error:
        if isinstance(call, DeferredSubmit) and call.raises:
            raise
        logger.exception("Task %s was not submitted: %s", call.name, error)  # noqa: TRY401


def describe_unstored(calls: Sequence[DirectCall], *, is_committed: bool = True) -> str:
    """Return a message that names the calls that a failed store has left unstored or unclear."""
    sentences = ["The transaction is committed and its data is saved."] if is_committed else []
    if lost := [call for call in calls if not (call.is_done or call.unclear_ids)]:
        sentences.append(f"These tasks were not submitted: {names_of(lost)}. Submit them again.")
    if unclear := [call for call in calls if call.unclear_ids]:
        sentences.append(f"These tasks may or may not be stored: {names_of(unclear)}.")
    return " ".join(sentences)


def names_of(calls: Iterable[Call]) -> str:
    """Return the ids and names of the calls' tasks, for a message."""
    return ", ".join(call.deferred.name for call in calls)
