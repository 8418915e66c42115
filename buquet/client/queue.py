"""`Queue` and `connect`: the API of producers and operators."""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Literal, Self, Unpack, cast, overload

from attrs import evolve

from buquet.client.change import resubmit, update
from buquet.client.change.actions import ACTIONS, action_named, bulk_change
from buquet.client.change.replay import Replay, replay_with_dependents
from buquet.client.change.update import CancelReport, ChangeReport
from buquet.client.copy.passes import CopyReport, copy_queue
from buquet.client.draining.loop import ImmediateMode
from buquet.client.intake import Intake, NewTask
from buquet.client.prune import ALL_ENDED, Pruner, PruneReport
from buquet.client.query import waiting
from buquet.client.query.inspector import Inspector
from buquet.client.query.selection import Filters, MoreFilters, Selection, StatusName
from buquet.client.query.stats import Stats
from buquet.client.schedules import Schedules
from buquet.client.submit import insert, slow_loops
from buquet.client.submit.build import Item
from buquet.client.submit.coalesce import Coalescer
from buquet.core import keys
from buquet.core.commit import task_in
from buquet.core.model import Revision, Task
from buquet.core.records import Pause, Progress, WorkerRecord
from buquet.core.times import Duration, later
from buquet.errors import CannotReplay, ConfigurationError, InvalidOptions
from buquet.events import lazy_metrics
from buquet.events.hooks import HookRunner
from buquet.events.reporter import Reporter
from buquet.handlers import resolve
from buquet.handlers.hooks import Hook, register, register_middleware
from buquet.handlers.options import CommonOptions, Deadline, SubmitOptions
from buquet.ledger.control import pause_names
from buquet.ledger.ledger import Ledger
from buquet.store import Store, open_store
from buquet.store.base import with_defaults
from buquet.store.location import is_bucket
from buquet.store.patience import new_operation, with_shared_deadline

logger = logging.getLogger(__name__)


class ReplayManyOptions(Filters, Deadline, total=False):
    """The options of `replay_many`: filters, and a new deadline."""


class ResubmitManyOptions(Filters, CommonOptions, total=False):
    """The options of `resubmit_many`: filters, and the options of the new tasks."""


class Queue:
    """A task queue in a store. Threads can share it, and it can be used after a fork.

    Args:
        store: the store that holds the tasks.
        by: the author of changes, recorded in histories; the default is the user and host.
        coalesce: whether tasks that threads submit at the same time share writes.
        doorbell: whether submits ring the doorbell, and workers read it. See `connect`.
        immediate: whether `submit` runs the task before it returns: for tests.
        chance: the source of random ids and jitter, for tests.
    """

    def __init__(
        self,
        store: Store,
        *,
        by: str | None = None,
        coalesce: bool = False,
        doorbell: bool = True,
        immediate: bool | Literal["eager"] = False,
        chance: random.Random | None = None,
    ) -> None:
        if isinstance(store, str):
            raise ConfigurationError(f"Queue takes a store. For a URL, write connect({store!r}).")
        self.store = store
        self.hooks = HookRunner(store.clock, by_loop=bool(immediate))
        metrics = lazy_metrics.load()
        on_lost_race = metrics.count_lost_race if metrics else lambda _: None
        self.ledger = Ledger(with_defaults(store), by=by, chance=chance, on_lost_race=on_lost_race)
        self.ledger.doorbell.is_rung = doorbell
        self.intake = Intake()
        self.reporter = Reporter(self.hooks, self.intake.handlers)
        if metrics:
            self.ledger.observers.append(metrics.observe_commit)
        self.ledger.observers.append(self.reporter.observe_commit)
        self.inspector = Inspector(self.ledger, self.intake.queue_by_type, self.intake.handler)
        self.immediate = (
            ImmediateMode(self, self.reporter, is_eager=immediate == "eager") if immediate else None
        )
        if self.immediate and immediate == "eager":
            self.ledger.observers.append(self.immediate.observe)
        self.schedules = Schedules(self.ledger, self.intake, self.hooks)
        """Recurring tasks."""
        self.opener: partial[Queue] | None = None
        """The call of `connect` that made the queue, for a child process to repeat."""
        self._is_bucket = is_bucket(store)  # so that submits to SQLite need not be timed
        self._coalescer = Coalescer(self.ledger)
        self._batching: set[object] = {self} if coalesce else set()
        """A token for each reason to coalesce submits: the option, and open `batching` blocks."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close connections. The queue can still be used: it reconnects."""
        if self.immediate is not None:
            self.immediate.close()
        self.ledger.store.close()

    def on_expired(self, hook: Hook) -> Hook:
        """Call a function with each task that a write through this queue expires.

        The hook is called once, in the process whose write expired the task, after the write and
        outside all locks. Exceptions are logged. Usable as a decorator.
        """
        return register(hook, self.hooks.expired, "task")

    def on_cancelled(self, hook: Hook) -> Hook:
        """Call a function with each task that a write through this queue cancels, as `on_expired`.

        A running task is only asked to stop, so its worker makes that write.
        """
        return register(hook, self.hooks.cancelled, "task")

    def middleware(self, surround: Hook) -> Hook:
        """Wrap each submit through this queue in a context manager.

        The function gets the `Submission` and returns a context manager, or has one `yield`, as
        with `contextlib.contextmanager`. Headers that it adds travel with the tasks, to the
        worker's middleware. If it raises, nothing is submitted. Usable as a decorator.
        """
        return register_middleware(surround, self.intake.middleware)

    def submit(self, task_type: str, input: Any = None, **options: Unpack[SubmitOptions]) -> Task:
        """Store a task. Once this returns, the task will not be lost.

        Args:
            task_type: decides which handler runs it.
            input: the handler's input: any JSON value.
            **options: see `SubmitOptions`.

        Raises:
            TypeError: if there is no such option.
            InvalidOptions: if an option is out of range or contradicts another.
            InvalidPayload: if the input is not JSON, or violates its schema, with the path of the
                problem.
            UniqueConflict: if the task with the same key has a different input.
            PayloadTooLarge: if the input is above 50 MiB.
            SubmitUnclear: if it is unclear whether the task is stored.
            StoreError: if the task is not stored.
        """
        return self._submit(task_type, input, options)

    def _submit(
        self,
        task_type: str,
        input: Any,
        options: SubmitOptions,
        scheduled_for: datetime | None = None,
    ) -> Task:
        with self._deferring_runs():
            # A unique submit may expire the task that had its key, which makes hooks due.
            with (
                self.intake.submission(options, task_type) as submission,
                self.hooks.running_pending_on_exit(),
            ):
                item = self.intake.item(
                    task_type, input, self.intake.options(task_type, input, options)
                )
                if scheduled_for:
                    item = evolve(item, scheduled_for=scheduled_for)
                started_at = self.store.clock.monotonic() if self._is_bucket else None
                # In immediate mode each thread runs its own batches.
                if self._batching and not (item.is_unique or item.needs or self.immediate):
                    submission.tasks = [self._coalescer.store(item)]
                else:
                    submission.tasks = new_operation().run(insert.store, self.ledger, [item])
                if started_at is not None:
                    slow_loops.note_submit(self.store, item.name, started_at)
            if not self.immediate:
                return submission.tasks[0]
            self._run_immediately(submission.tasks)
        return self._with_results(submission.tasks)[0]

    @contextmanager
    def batching(self) -> Iterator[None]:
        """Within this block, let tasks that threads submit at the same time share writes.

        Tasks submitted while a write is in progress travel with the next one. Each submit still
        returns only once its task is stored, and a single submit never waits for others. So this
        helps if many threads submit, and changes nothing for one. `connect(..., coalesce=True)`
        makes it permanent.
        """
        mark = object()
        self._batching.add(mark)
        try:
            yield
        finally:
            self._batching.discard(mark)

    def submit_many(
        self,
        tasks: Iterable[NewTask],
        *,
        batch_size: int = insert.BATCH_SIZE,
        **options: Unpack[SubmitOptions],
    ) -> list[Task]:
        """Store many tasks, with one write per batch. All are checked before any is stored.

        Args:
            tasks: tuples of a task type, an input and, optionally, options for this task.
            batch_size: how many tasks share a write at most.
            **options: for all tasks; see `SubmitOptions`.

        Returns:
            The tasks, in the order given.

        Raises:
            SubmitManyError: if it stops halfway; it says what is stored.
            TypeError: as `submit` does.
            InvalidOptions: as `submit` does.
            InvalidPayload: as `submit` does.
        """
        resolve.check_batch_size(batch_size)
        now = self.now()
        resolve.check_terms(options, now)
        shared = options.copy()
        with self._deferring_runs():
            with (
                self.intake.submission(shared) as submission,
                self.hooks.running_pending_on_exit(),
            ):
                items = list(self.intake.items(tasks, shared, now, options))
                submission.tasks = insert.store_all(self.ledger, items, batch_size)
            self._run_immediately(submission.tasks)
        return list(self._with_results(submission.tasks))

    def submit_stream(
        self,
        tasks: Iterable[NewTask],
        *,
        batch_size: int = insert.BATCH_SIZE,
        **options: Unpack[SubmitOptions],
    ) -> Iterator[Task]:
        """Store tasks as an iterable produces them, and yield each once it is stored.

        It does its work as you iterate over it, in bounded memory. If a task is refused, those
        before it are still stored and yielded, and then the error is raised.

        Raises:
            SubmitManyError: if the store fails; `stored` has the tasks that were not yielded.
            TypeError: as `submit` does, at once.
            InvalidOptions: as `submit` does.
            InvalidPayload: as `submit` does.
        """
        resolve.check_batch_size(batch_size)
        now = self.now()
        resolve.check_terms(options, now)
        shared = options.copy()
        with self.intake.submission(shared):  # it ends before a task is stored
            items = self.intake.items(tasks, shared, now, options)
        if self.immediate is not None:
            return self._store_and_run_each(items)
        return self.hooks.iterate_and_run_hooks(insert.store_stream(self.ledger, items, batch_size))

    def now(self) -> datetime:
        """Return the store's time, by which deadlines are judged."""
        return self.ledger.now()

    @with_shared_deadline
    def get(self, task_id: str) -> Task:
        """Read a task.

        Raises:
            TaskNotFound: if no task has this id.
        """
        return self.ledger.fill(self._read(task_id))

    @with_shared_deadline
    def history(self, task_id: str) -> tuple[Revision, ...]:
        """Read the history of a task: its first change and the last fifty.

        Raises:
            TaskNotFound: if no task has this id.
        """
        return self._read(task_id).history

    @with_shared_deadline
    def progress(self, task_id: str) -> Progress | None:
        """Read a running task's progress, as of its worker's last heartbeat.

        It is None if the task is not running, or if its handler has not reported any.

        Raises:
            TaskNotFound: if no task has this id.
        """
        return self.ledger.workers.progress(self._read(task_id))

    def list(
        self,
        status: StatusName | Iterable[StatusName] | None = None,
        task_type: str | None = None,
        limit: int | None = None,
        **filters: Unpack[MoreFilters],
    ) -> Iterator[Task]:
        """Iterate over tasks, last changed first, reading them on demand.

        It is always complete, but on S3 the order is approximate: see docs/operations.md.
        If you ask for unfinished tasks and for failed, cancelled or expired ones, the unfinished
        come first.

        Args:
            status: only tasks with this status, or one of these.
            task_type: only tasks whose type or name is this, or matches a pattern such as `shop.*`.
            limit: how many tasks at most.
            **filters: see `Filters`.

        Raises:
            InvalidOptions: if a status does not exist, or a filter is not valid; at the end of
                the iteration, if the types of a named queue are not known.
        """
        given: Filters = {"status": status, "task_type": task_type, "limit": limit, **filters}
        return self._matching_tasks(self.inspector.select(given))

    def stats(self, *, queue_name: str | Iterable[str] | None = None) -> Stats:
        """Count unfinished tasks, and the failed, expired and cancelled ones of the last day.

        Args:
            queue_name: only the tasks and workers of this named queue, or of these.

        Raises:
            InvalidOptions: if the types of that queue are not known.
        """
        wanted = self.inspector.select({"queue_name": queue_name})
        found = self.inspector.stats(self.workers(), wanted.queues, is_quick=False)
        self._log_unknown_queue_warning(wanted)
        return found

    def workers(self) -> tuple[WorkerRecord, ...]:
        """Read the workers' last heartbeats, including those of workers that are gone.

        A dead worker stays listed for a while: see `WorkerRecord.is_lapsed_at`.
        """
        return self.inspector.workers()

    @overload
    def wait(  # type: ignore[overload-overlap]  # a str is an iterable too: it is taken for an id
        self, task_ids: str, *, timeout: float | timedelta | None = None
    ) -> Task: ...

    @overload
    def wait(
        self, task_ids: Iterable[str], *, timeout: float | timedelta | None = None
    ) -> tuple[Task, ...]: ...

    def wait(
        self, task_ids: str | Iterable[str], *, timeout: float | timedelta | None = None
    ) -> Task | tuple[Task, ...]:
        """Wait until one or more tasks have ended. Return the task, or all in the order given.

        Args:
            task_ids: an id, or many.
            timeout: how long to wait, in seconds or as a timedelta; None for ever.

        Raises:
            TaskNotFound: if no task has this id.
            WaitTimeout: if the time is up; it says which tasks have not ended.
        """
        found = waiting.wait_for(self.ledger, keys.as_id_iterable(task_ids), timeout)
        return found[0] if isinstance(task_ids, str) else found

    def cancel(self, task_id: str, *, reason: str = "", by: str | None = None) -> Task:
        """Cancel a pending task; ask the handler of a running one to stop.

        A running task has `cancel_requested` set until its handler reacts, and the handler may
        ignore it. Cancelling twice changes nothing.

        Args:
            task_id: the id of the task.
            reason: the reason, for its history.
            by: who cancels it, for its history.

        Raises:
            TaskNotFound: if no task has this id.
            CannotCancel: if it has ended in another way.
        """
        return self._change(task_id, "cancel", by, reason=reason)

    def cancel_many(
        self,
        task_ids: Iterable[str] | None = None,
        *,
        reason: str = "",
        dry_run: bool = False,
        by: str | None = None,
        **filters: Unpack[Filters],
    ) -> CancelReport:
        """Cancel many tasks, as `cancel` does, with one write per batch.

        Tasks that have ended are left alone.

        Args:
            task_ids: the ids of the tasks; or select them by filters.
            reason: the reason, for their histories.
            dry_run: change nothing, and report what would happen.
            by: who cancels them, for their histories.
            **filters: see `Filters`. They match only unfinished tasks.

        Raises:
            InvalidOptions: if neither ids nor filters are given, or both.
            StoreError: if the store can't be reached; some may have been cancelled by then.
        """
        ids = self._ids_or_matches(task_ids, filters, "cancel")
        change = bulk_change(self.ledger, "cancel", {"reason": reason}, by, is_dry=dry_run)
        with self.hooks.running_pending_on_exit():
            return CancelReport.of(change.apply(ids))

    def cancel_by_type(
        self, task_type: str, *, dry_run: bool = False, reason: str = "", by: str | None = None
    ) -> CancelReport:
        """Cancel all tasks of a type that have not ended, as `cancel_many` does.

        The keys of the index alone lead to their batches. Tasks that are submitted meanwhile may be
        missed.

        Args:
            task_type: the type of the tasks.
            dry_run: change nothing, and report what would happen.
            reason: the reason, for their histories.
            by: who cancels them, for their histories.

        Raises:
            InvalidOptions: if the task type is not valid.
            StoreError: if the store can't be reached; some may have been cancelled by then.
        """
        change = bulk_change(self.ledger, "cancel", {"reason": reason}, by, is_dry=dry_run)
        with self.hooks.running_pending_on_exit():
            return CancelReport.of(change.apply_to_type(task_type))

    def mark_expired(self, task_id: str, *, by: str | None = None) -> Task:
        """Expire a pending task now, whatever its deadline.

        Raises:
            TaskNotFound: if no task has this id.
            CannotExpire: if it is not pending.
        """
        return self._change(task_id, "expire", by)

    def run_now(self, task_id: str, *, by: str | None = None) -> Task:
        """Make a task that is scheduled or waits for a retry due now. Its deadline stays.

        Raises:
            TaskNotFound: if no task has this id.
            CannotRunNow: if it is not pending.
        """
        return self._change(task_id, "run_now", by)

    def replay(
        self,
        task_id: str,
        *,
        dependents: bool = False,
        by: str | None = None,
        **deadline: Unpack[Deadline],
    ) -> Task:
        """Make a failed or cancelled task pending again. It keeps its id; its counters start at 0.

        Args:
            task_id: the id of the task.
            dependents: also replay the tasks that were cancelled because of it. One that can't be
                is logged; `replay_many` reports it.
            by: who replays it, for its history.
            **deadline: a new deadline: `ttl`, `ttl_seconds` or `expires_at`.

        Raises:
            TaskNotFound: if no task has this id.
            CannotReplay: if it has not failed or been cancelled, or if its deadline has passed and
                no new one is given.
            InvalidOptions: if the new deadline is not valid.
        """
        if not dependents:
            return self._change(task_id, "replay", by, **deadline)
        task_id = keys.check_task_id(task_id)
        report = self.change_many("replay", [task_id], by=by, dependents=True, **deadline)
        for key, error in report.errors.items():
            if key == task_id or not isinstance(error, CannotReplay):
                raise error
            logger.warning("A dependent was not replayed: %s", error)
        return self._read(task_id)

    def replay_many(
        self,
        task_ids: Iterable[str] | None = None,
        *,
        dry_run: bool = False,
        by: str | None = None,
        dependents: bool = False,
        **options: Unpack[ReplayManyOptions],
    ) -> ChangeReport:
        """Replay many tasks, with one write per batch.

        Args:
            task_ids: the ids of the tasks; or select them by filters, such as `status="failed"`.
            dry_run: change nothing, and report what would happen.
            by: who replays them, for their histories.
            dependents: also replay the tasks that were cancelled because of them.
            **options: a new deadline, and filters: see `Filters`. Unless a status is given, failed
                and cancelled tasks are meant.

        Returns:
            The tasks, and the error of each that could not be replayed.

        Raises:
            InvalidOptions: if the new deadline is not valid; if neither ids nor filters are given,
                or both.
        """
        resolve.check_option_names(options, ReplayManyOptions)
        filters, deadline = resolve.split(options, Filters.__annotations__)
        resolve.check_deadline(deadline, self.now())
        ids = self._ids_or_matches(task_ids, filters, "replay")
        return self.change_many(
            "replay", ids, by=by, dry_run=dry_run, dependents=dependents, **deadline
        )

    def resubmit(self, task_id: str, **options: Unpack[SubmitOptions]) -> Task:
        """Submit a new task with the type, input and options of one that has ended.

        The deadline, due time and key are not copied: pass new ones. The copy of a schedule's run
        keeps its `scheduled_for`.

        Raises:
            TaskNotFound: if no task has this id.
            CannotResubmit: if it has not ended.
            BuquetError: as `submit` does.
        """
        task = self.ledger.fill(self._change(task_id, "resubmit", None))
        copy = self.intake.copy_of(task, options)
        input = copy.input_with_default_flags
        if copy.scheduled_for:  # `submit`, which a subclass may override, has no option for it
            return self._submit(task.declared_type, input, copy.options, copy.scheduled_for)
        return self.submit(task.declared_type, input, **copy.options)

    def resubmit_many(
        self,
        task_ids: Iterable[str] | None = None,
        *,
        batch_size: int = insert.BATCH_SIZE,
        archive: bool = False,
        by: str | None = None,
        **options: Unpack[ResubmitManyOptions],
    ) -> ChangeReport:
        """Resubmit many tasks, with one write per batch of new ones.

        Tasks selected by filters are archived as soon as their copies are stored. So if the call is
        interrupted, repeat it: it continues where it stopped.

        Args:
            task_ids: the ids of the tasks; or select them by filters, such as `status="expired"`.
            batch_size: how many tasks share a write at most.
            archive: whether to archive tasks selected by their ids, too.
            by: who archives them, for their histories.
            **options: those of the new tasks, see `SubmitOptions`; and filters, see `Filters`.
                Unless a status is given, failed, cancelled and expired tasks are meant.

        Returns:
            The new tasks, and the error of each that could not be resubmitted.

        Raises:
            InvalidOptions: as `submit` does; if neither ids nor filters are given, or both.
        """
        resolve.check_option_names(options, ResubmitManyOptions)
        filters, own = resolve.split(options, Filters.__annotations__)
        resolve.check_batch_size(batch_size)
        resolve.check_terms(own, self.now())
        ids = self._ids_or_matches(task_ids, filters, "resubmit")
        of_each = cast(SubmitOptions, own)
        headers = resubmit.SharedHeaders(resolve.headers(of_each.get("headers")))

        def copy_of(task: Task, number: int) -> Item:
            return self.intake.copy_of(task, headers.options_for(task, of_each), number)

        with self._deferring_runs():
            with (
                self.intake.submission(of_each, headers=headers) as submission,
                self.hooks.running_pending_on_exit(),
            ):
                report = resubmit.resubmit_many(
                    self.ledger,
                    ids,
                    copy_of,
                    batch_size=batch_size,
                    archive=archive or task_ids is None,
                    by=by,
                )
                submission.tasks = report.changed
            self._run_immediately(report.changed)
        return evolve(report, changed=tuple(self._with_results(report.changed)))

    def archive(self, task_id: str, *, by: str | None = None) -> Task:
        """Set aside a task that has ended: it leaves the lists of failed and expired tasks.

        Raises:
            TaskNotFound: if no task has this id.
            CannotArchive: if it has not ended.
        """
        return self._change(task_id, "archive", by)

    def archive_many(
        self,
        task_ids: Iterable[str] | None = None,
        *,
        dry_run: bool = False,
        by: str | None = None,
        **filters: Unpack[Filters],
    ) -> ChangeReport:
        """Archive many tasks, with one write per batch.

        Args:
            task_ids: the ids of the tasks; or select them by filters, such as `status="cancelled"`.
            dry_run: change nothing, and report what would happen.
            by: who archives them, for their histories.
            **filters: see `Filters`. Unless a status is given, failed, cancelled and expired tasks
                are meant.

        Returns:
            The tasks, and the error of each that could not be archived.

        Raises:
            InvalidOptions: if neither ids nor filters are given, or both.
        """
        ids = self._ids_or_matches(task_ids, filters, "archive")
        return self.change_many("archive", ids, by=by, dry_run=dry_run)

    def change_many(
        self,
        action: str,
        task_ids: Iterable[str],
        *,
        dry_run: bool = False,
        by: str | None = None,
        **options: Any,
    ) -> ChangeReport:
        """Apply an action, given by its name, to many tasks, with one write per batch.

        Args:
            action: `run_now`, `cancel`, `expire`, `replay`, `resubmit` or `archive`.
            task_ids: the ids of the tasks.
            dry_run: change nothing, and report what would happen.
            by: who changes them, for their histories.
            **options: `reason` to cancel, a new deadline and `dependents` to replay, and
                `archive` and `SubmitOptions` to resubmit.

        Raises:
            InvalidOptions: if there is no such action, or an option is not valid.
            TypeError: if the action has no such option.
        """
        if action_named(action, options).makes_copies and not dry_run:
            return self.resubmit_many(task_ids, by=by, **options)
        dependents = options.pop("dependents", False)
        if action == "replay":
            resolve.check_deadline(options, self.now())
        change = bulk_change(self.ledger, action, options, by, is_dry=dry_run)
        with self.hooks.running_pending_on_exit():
            ids = update.normalize_ids(task_ids)
            if dependents:
                return replay_with_dependents(cast(Replay, change), ids)
            return change.apply_and_report(ids)

    @with_shared_deadline
    def pause(
        self,
        task_type: str | None = None,
        *,
        queue_name: str | Iterable[str] | None = None,
        duration: Duration | None = None,
        by: str | None = None,
    ) -> None:
        """Keep workers from starting tasks of a type, a named queue or any type.

        The pause lasts until `resume`, or for `duration`. It never shortens a pause that is there,
        and a duration of 0 or less does nothing. A pause that ends within a second of the new one
        stands for both, so that handlers that meet the same error share a write.

        Workers notice within seconds. Running tasks continue, and deadlines still apply.
        To pause one function of a Django queue, pass its dotted path. Workers of 0.3 and earlier
        ignore the pause of a named queue.

        Raises:
            InvalidOptions: if it is no task type or queue name, if both are given, or if `duration`
                is no duration, or looks like a Unix time.
        """
        names = pause_names(task_type, queue_name)
        span = None if duration is None else resolve.time_left(duration, "duration")
        if span == timedelta(0):
            return
        now = self.now()
        until = None if span is None else later(now, span, what="duration")
        self.ledger.control.pause(names, Pause(now, by or self.ledger.by, until=until))

    @with_shared_deadline
    def resume(
        self, task_type: str | None = None, *, queue_name: str | Iterable[str] | None = None
    ) -> None:
        """Let workers start tasks of a type or a named queue again; with neither, end all pauses.

        Raises:
            InvalidOptions: as `pause` does, or if everything is paused, these tasks included.
        """
        if task_type is None and queue_name is None:
            self.ledger.control.resume_all()
        else:
            self.ledger.control.resume(pause_names(task_type, queue_name))

    def paused(self) -> Mapping[str, Pause]:
        """Read what is paused, by task type; `*` stands for all, `queue mail` for a named queue."""
        return self.ledger.control.read().paused

    def prune(
        self,
        *,
        older_than: Duration,
        status: StatusName | Iterable[StatusName] | None = None,
        task_type: str | None = None,
        queue_name: str | Iterable[str] | None = None,
        dry_run: bool = False,
    ) -> PruneReport:
        """Delete tasks that ended long ago, with everything that belongs to them.

        A batch is deleted once all its tasks are old enough. One that changes in the meantime is
        kept. Only old batches are read.

        Args:
            older_than: how long ago they must have last changed: at least a day.
            status: only tasks with this status, or one of these; by default, all that have ended.
            task_type: only tasks of this type, or of types that match a pattern such as `shop.*`.
            queue_name: only tasks of this named queue, or of these.
            dry_run: delete nothing, and report what would be deleted.

        Raises:
            InvalidOptions: if `older_than` is less than a day, a status is not final, or the types
                of a named queue are not known.
            StoreUnsuitable: if the store can't delete an object on the condition that it has not
                changed.
            StoreError: if the store can't be used; some may have been deleted by then.
        """
        selection = self.inspector.select(
            {"status": status, "task_type": task_type, "queue_name": queue_name}, ALL_ENDED.statuses
        )
        pruner = Pruner(self.ledger, older_than, selection, is_dry=dry_run)
        if self.ledger.control.read().has_schedules:
            pruner.spare_unrecorded_runs(self.schedules)
        report = pruner.prune()
        if selection.queues and not report.tasks:
            selection.queues.require_known()
        self._log_unknown_queue_warning(selection)
        return report

    def copy_to(
        self, target: Queue, *, dry_run: bool = False, on_progress: Callable[[int], object] = int
    ) -> CopyReport:
        """Copy all tasks, with their ids and keys, and pauses and schedules to another queue.

        This queue may be in use, and is only read. The copy has every task that was stored before
        it began. A second copy brings only the changes, and never undoes the target's own.

        Args:
            target: the queue to write to.
            dry_run: write nothing, and report what would be written.
            on_progress: called with the number of further batches that have been compared.

        Raises:
            ConfigurationError: if the target is this queue, or lies inside it.
            StoreUnsuitable: if the target's store lacks a feature.
            StoreError: if a store can't be used. Repeat the copy to finish it.
        """
        if not isinstance(target, Queue):
            raise ConfigurationError(f"copy_to takes a Queue, as from connect(), not {target!r}.")
        return copy_queue(self.ledger, target.ledger, is_dry=dry_run, on_progress=on_progress)

    def _deferring_runs(self) -> AbstractContextManager[object]:
        """Return a context that, in immediate mode, runs the tasks submitted in it on exit."""
        return self.immediate.deferring_runs() if self.immediate else nullcontext()

    def _run_immediately(self, tasks: Sequence[Task]) -> None:
        if self.immediate and not self.immediate.is_left_to_worker(tasks):
            self.immediate.run(tasks)

    def _with_results(self, tasks: Sequence[Task]) -> Sequence[Task]:
        """Return just-submitted tasks. In immediate mode, read them again to get results."""
        return self.immediate.with_results(tasks) if self.immediate else tasks

    def _store_and_run_each(self, items: Iterable[Item]) -> Iterator[Task]:
        """In immediate mode, store and run the items one at a time, and yield each task.

        If several were stored at once, running the first would also run the others too early.
        """
        for item in items:
            with self._deferring_runs():
                with self.hooks.running_pending_on_exit():
                    tasks = insert.store_all(self.ledger, [item], 1)
                self._run_immediately(tasks)
            yield from self._with_results(tasks)

    def _read(self, task_id: str) -> Task:
        batch = self.inspector.batch(keys.batch_id_of_task(keys.check_task_id(task_id)))
        return task_in(batch, task_id)

    def _matching_tasks(self, wanted: Selection) -> Iterator[Task]:
        yield from self.inspector.tasks(wanted)
        self._log_unknown_queue_warning(wanted)

    def _log_unknown_queue_warning(self, wanted: Selection) -> None:
        if wanted.notice:
            logger.warning("%s", wanted.notice)

    def _ids_or_matches(
        self, task_ids: Iterable[str] | None, filters: Mapping[str, Any], action: str
    ) -> Sequence[str]:
        """Return the given ids, or those of the tasks that match the filters."""
        given = {name for name, value in filters.items() if value is not None}
        has_both = task_ids is not None and bool(given)
        has_neither = task_ids is None and given <= {"limit"}
        if has_both or has_neither:
            raise InvalidOptions(
                "Specify the tasks: pass their ids, or filters such as status=, but not both. "
                "A limit alone is not enough."
            )
        if task_ids is not None:
            return update.normalize_ids(task_ids)
        wanted = self.inspector.select(cast(Filters, filters), ACTIONS[action].default_statuses)
        return update.normalize_ids(task.id for task in self._matching_tasks(wanted))

    def _change(self, task_id: str, name: str, by: str | None, /, **options: Any) -> Task:
        change = bulk_change(self.ledger, name, options, by)
        with self.hooks.running_pending_on_exit():
            return change.apply_to_one(task_id)


def connect(
    url: str | None = None,
    *,
    by: str | None = None,
    coalesce: bool = False,
    doorbell: bool = True,
    immediate: bool | Literal["eager"] = False,
    **options: Any,
) -> Queue:
    """Open the queue in a store.

    Args:
        url: `s3://bucket/prefix`, `sqlite:///queue.db` or `memory:`. Without it and without
            `bucket=` or `path=`, the environment variable `BUQUET_URL` decides.
        by: the author of changes, recorded in histories; the default is the user and host.
        coalesce: whether tasks that threads submit at the same time share writes: see
            `Queue.batching`.
        doorbell: whether a submit tells idle workers on S3 of its task, with up to two more
            requests. Without it, a worker polls at least once per `poll_max`.
        immediate: whether `submit` runs each task before it returns, with the workers that this
            process has created for the queue. For tests. `"eager"` also runs delayed tasks and
            retries at once, and raises the last exception of a task that fails.
        **options: see `open_store`: `bucket=`, `prefix=`, `endpoint_url=`, `client=`, …

    Raises:
        ConfigurationError: saying what to set.
    """
    switches = {"coalesce": coalesce, "doorbell": doorbell, "immediate": immediate}
    for name, given in switches.items():
        may_be_eager = name == "immediate"
        # "False", from the environment, would count as true.
        if not isinstance(given, bool) and not (may_be_eager and given == "eager"):
            hint = " It may also be 'eager'." if may_be_eager else ""
            raise ConfigurationError(f"{name} must be True or False, not {given!r}.{hint}")
    if metrics := lazy_metrics.load():
        options.setdefault("on_request", metrics.count_request)
    store = open_store(url, **options)
    queue = Queue(store, by=by, coalesce=coalesce, doorbell=doorbell, immediate=immediate)
    queue.opener = partial(connect, url, by=by, coalesce=coalesce, doorbell=doorbell, **options)
    return queue
