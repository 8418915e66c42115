"""`Queue`: submit tasks, find them, wait for them, and change them."""

from __future__ import annotations

import logging
import random
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Self, Unpack, cast, overload

from attrs import evolve

from buquet.client import metrics
from buquet.client.change import cancel, resubmit, update
from buquet.client.change.actions import ACTIONS, action_named
from buquet.client.change.cancel import CancelReport
from buquet.client.change.dependents import replay_in_order, replay_with_dependents
from buquet.client.change.update import BulkChange, ChangeReport
from buquet.client.hooks import Hook, Hooks, register, register_middleware
from buquet.client.immediate import Immediate
from buquet.client.intake import Intake, NewTask, Submission
from buquet.client.prune import ALL_ENDED, Pruner, PruneReport
from buquet.client.query import selection, stats, waiting
from buquet.client.query.inspector import Inspector
from buquet.client.query.selection import Filters, MoreFilters, Selection, StatusName
from buquet.client.query.stats import Stats
from buquet.client.schedules.schedules import Schedules
from buquet.client.submit import insert, resolve
from buquet.client.submit.coalesce import Coalescer
from buquet.client.submit.options import Deadline, SubmitOptions
from buquet.core import keys
from buquet.core.batch import task_in
from buquet.core.model import (
    EVERYTHING,
    Control,
    Pause,
    Progress,
    Revision,
    Task,
    WorkerRecord,
    changed,
)
from buquet.errors import CannotReplay, ConfigurationError, InvalidOptions
from buquet.ledger.ledger import Ledger
from buquet.store import Store, open_store
from buquet.store.defaults import with_defaults
from buquet.store.patience import one_operation

logger = logging.getLogger(__name__)


class ReplayManyOptions(Filters, Deadline, total=False):
    """The options of `replay_many`: filters, and a new deadline."""


class ResubmitManyOptions(Filters, SubmitOptions, total=False):
    """The options of `resubmit_many`: filters, and the options of the new tasks."""


class Queue:
    """A task queue in a store. Threads can share it, and it can be used after a fork.

    Args:
        store: where the tasks are.
        by: the author of changes, recorded in histories; the default is the user and host.
        coalesce: whether tasks that threads submit at the same time share writes.
        immediate: whether `submit` runs the task before it returns: for tests.
        chance: the source of random ids and jitter, for tests.
    """

    def __init__(
        self,
        store: Store,
        *,
        by: str | None = None,
        coalesce: bool = False,
        immediate: bool = False,
        chance: random.Random | None = None,
    ) -> None:
        if isinstance(store, str):
            raise ConfigurationError(f"Queue takes a store. For a URL, write connect({store!r}).")
        self.store = store
        self.hooks = Hooks()
        self.ledger = Ledger(
            with_defaults(store), by=by, chance=chance, on_lost_race=metrics.count_lost_race
        )
        self.ledger.observers += [metrics.observe_commit, self.hooks.observe_commit]
        self.inspector = Inspector(self.ledger)
        self.intake = Intake()
        self.immediate = Immediate() if immediate else None
        self.schedules = Schedules(self.ledger, self.intake, self.hooks)
        """Recurring tasks."""
        self.opener: partial[Queue] | None = None
        """The call of `connect` that made it, for a child process to repeat."""
        self._coalescer = Coalescer(self.ledger)
        self._batching: set[object] = {self} if coalesce else set()
        """One mark for each reason to coalesce submits: the option, and open `batching` blocks."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close connections. The queue can still be used: it reconnects."""
        if self.immediate is not None:
            self.immediate.close()
        self.ledger.store.close()

    def now(self) -> datetime:
        """Return the store's time, by which deadlines are judged."""
        return self.ledger.now()

    def on_expired(self, hook: Hook) -> Hook:
        """Call a function with each task that a write through this queue expires.

        The hook is called once, in the process whose write expired the task, after the write and
        outside all locks. Exceptions are logged. Usable as a decorator.
        """
        return register(hook, self.hooks.expired, "task")

    def middleware(self, surround: Hook) -> Hook:
        """Wrap each submit through this queue in a context manager.

        The function gets the `Submission` and returns a context manager, or has one `yield`, as
        with `contextlib.contextmanager`. Headers that it adds travel with the tasks, to the
        worker's middleware. If it raises, nothing is submitted. Usable as a decorator.
        """
        return register_middleware(surround, self.intake.middleware)

    # --- submit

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
        with self._submitting(options, task_type) as submission:
            item = self.intake.item(task_type, input, self.intake.options(task_type, options))
            if self._batching and not (item.is_unique or item.needs):
                submission.tasks = [self._coalescer.store(item)]
            else:
                submission.tasks = one_operation(insert.store)(self.ledger, [item])
        return self._run_now(submission.tasks)[0]

    @contextmanager
    def _submitting(
        self, options: SubmitOptions, task_type: str | None = None
    ) -> Iterator[Submission]:
        """Run the middleware around a submit, and then call the hooks that are due.

        A unique submit may expire the task that had its key.
        """
        with self.intake.submission(options, task_type) as submission, self.hooks.called_after():
            yield submission

    def _run_now(self, tasks: Sequence[Task]) -> Sequence[Task]:
        """Run new tasks in immediate mode, and return them with their results."""
        if self.immediate is None:
            return tasks
        self.immediate.run()
        found = [self.get(task.id) for task in tasks]
        return [
            changed(now, is_duplicate=True) if task.is_duplicate else now
            for task, now in zip(tasks, found, strict=True)
        ]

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
        resolve.terms(options, now)
        with self._submitting(options) as submission:
            items = list(self.intake.items(tasks, options, now))
            submission.tasks = insert.store_all(self.ledger, items, batch_size)
        return list(self._run_now(submission.tasks))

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
        resolve.terms(options, now)
        with self.intake.submission(options):  # it ends before the first task is stored
            items = self.intake.items(tasks, options, now)
        return self._streamed(insert.store_stream(self.ledger, items, batch_size))

    def _streamed(self, tasks: Iterator[Task]) -> Iterator[Task]:
        while True:
            with self.hooks.called_after():
                task = next(tasks, None)
            if task is None:
                return
            yield from self._run_now([task])

    # --- find

    @one_operation
    def get(self, task_id: str) -> Task:
        """Read a task.

        Raises:
            TaskNotFound: if there is none with this id.
        """
        return self.ledger.fill(self._read(task_id))

    def _read(self, task_id: str) -> Task:
        loaded = self.ledger.load(keys.batch_id_of_task(keys.check_task_id(task_id)))
        return task_in(loaded.batch if loaded else None, task_id)

    @one_operation
    def history(self, task_id: str) -> tuple[Revision, ...]:
        """Read the history of a task: its first change and the last fifty.

        Raises:
            TaskNotFound: if there is none with this id.
        """
        return self._read(task_id).history

    @one_operation
    def progress(self, task_id: str) -> Progress | None:
        """Read a running task's progress, as of its worker's last heartbeat.

        It is None if the task is not running, or if its handler has not reported any.

        Raises:
            TaskNotFound: if there is none with this id.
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
            InvalidOptions: if a status does not exist, or a filter is not valid.
        """
        given: Filters = {"status": status, "task_type": task_type, "limit": limit, **filters}
        return iter(self.inspector.tasks(Selection.of(given)))

    def stats(self) -> Stats:
        """Count unfinished tasks, and the failed, expired and cancelled ones of the last day."""
        return stats.count(self.ledger, self.workers())

    @one_operation
    def pause(self, task_type: str | None = None, *, by: str | None = None) -> None:
        """Keep workers from starting tasks of a type, or of any type, until `resume`.

        They notice at their next heartbeat. Running tasks continue, and deadlines still apply.
        To pause one function of a Django queue, pass its dotted path.

        Raises:
            InvalidOptions: if it is no task type.
        """
        name, pause = _pausable(task_type), Pause(self.now(), by or self.ledger.by)
        self.ledger.control.change(
            lambda control: evolve(control, paused={name: pause, **control.paused})
        )

    @one_operation
    def resume(self, task_type: str | None = None) -> None:
        """Let workers start tasks of a type again; without a type, end all pauses.

        Raises:
            InvalidOptions: if it is no task type, or if everything is paused, this type included.
        """
        name = _pausable(task_type)

        def edit(control: Control) -> Control:
            if EVERYTHING in control.paused and task_type is not None and name != EVERYTHING:
                raise InvalidOptions(
                    f"Everything is paused, {name} included. Resume without a type to clear all "
                    "pauses."
                )
            left = {key: each for key, each in control.paused.items() if key != name}
            return evolve(control, paused={} if task_type is None else left)

        self.ledger.control.change(edit)

    def paused(self) -> Mapping[str, Pause]:
        """Read what is paused, by task type; `*` stands for all types."""
        return self.ledger.control.read().paused

    def workers(self) -> tuple[WorkerRecord, ...]:
        """Read the workers' last heartbeats, including those of workers that are gone.

        A dead worker stays listed for a while: see `WorkerRecord.is_lapsed_at`.
        """
        return tuple(self.ledger.workers.all())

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
            TaskNotFound: if there is none with this id.
            WaitTimeout: if the time is up; it says which tasks have not ended.
        """
        found = waiting.wait_for(self.ledger, tuple(keys.each_id(task_ids)), timeout)
        return found[0] if isinstance(task_ids, str) else found

    # --- change

    def cancel(self, task_id: str, *, reason: str = "", by: str | None = None) -> Task:
        """Cancel a pending task; ask the handler of a running one to stop.

        A running task has `cancel_requested` set until its handler reacts, and the handler may
        ignore it. Cancelling twice changes nothing.

        Args:
            task_id: the task.
            reason: why, for its history.
            by: who cancels it, for its history.

        Raises:
            TaskNotFound: if there is none with this id.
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
            task_ids: which; or name them by filters.
            reason: why, for their histories.
            dry_run: change nothing, and report what would happen.
            by: who cancels them, for their histories.
            **filters: see `Filters`. They match only unfinished tasks.

        Raises:
            InvalidOptions: if neither ids nor filters are given, or both.
            StoreError: if the store can't be reached; some may have been cancelled by then.
        """
        ids = self._chosen(task_ids, filters, "cancel")
        with self.hooks.called_after():
            return cancel.cancel_many(self.ledger, ids, by=by, reason=reason, is_dry=dry_run)

    def cancel_by_type(
        self, task_type: str, *, dry_run: bool = False, reason: str = "", by: str | None = None
    ) -> CancelReport:
        """Cancel all tasks of a type that have not ended, as `cancel_many` does.

        The keys of the index alone lead to their batches. Tasks that are submitted meanwhile may be
        missed.

        Args:
            task_type: which type.
            dry_run: change nothing, and report what would happen.
            reason: why, for their histories.
            by: who cancels them, for their histories.

        Raises:
            InvalidOptions: if it is no task type.
            StoreError: if the store can't be reached; some may have been cancelled by then.
        """
        with self.hooks.called_after():
            return cancel.cancel_by_type(
                self.ledger, task_type, by=by, reason=reason, is_dry=dry_run
            )

    def mark_expired(self, task_id: str, *, by: str | None = None) -> Task:
        """Expire a pending task now, whatever its deadline.

        Raises:
            TaskNotFound: if there is none with this id.
            CannotExpire: if it is not pending.
        """
        return self._change(task_id, "expire", by)

    def run_now(self, task_id: str, *, by: str | None = None) -> Task:
        """Make a task that is scheduled or waits for a retry due now. Its deadline stays.

        Raises:
            TaskNotFound: if there is none with this id.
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
            task_id: the task.
            dependents: also replay the tasks that were cancelled because of it. One that can't be
                is logged; `replay_many` reports it.
            by: who replays it, for its history.
            **deadline: a new deadline: `ttl`, `ttl_seconds` or `expires_at`.

        Raises:
            TaskNotFound: if there is none with this id.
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
            task_ids: which; or name them by filters, such as `status="failed"`.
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
        resolve.known(options, ReplayManyOptions)
        filters, deadline = selection.split(options)
        resolve.deadline(deadline, self.now())
        ids = self._chosen(task_ids, filters, "replay")
        return self.change_many(
            "replay", ids, by=by, dry_run=dry_run, dependents=dependents, **deadline
        )

    def resubmit(self, task_id: str, **options: Unpack[SubmitOptions]) -> Task:
        """Submit a new task with the type, input and options of one that has ended.

        The deadline, schedule and key are not copied: pass new ones.

        Raises:
            TaskNotFound: if there is none with this id.
            CannotResubmit: if it has not ended.
            BuquetError: as `submit` does.
        """
        task = self.ledger.fill(self._change(task_id, "resubmit", None))
        return self.submit(task.task_type, task.input, **self._options_like(options, task))

    def _options_like(self, given: SubmitOptions, task: Task) -> SubmitOptions:
        """Return the options for a copy of a task. A key of its type would lead to the old one."""
        own: SubmitOptions = {"unique": None, **resolve.like(task, given)}
        return self.intake.options(task.task_type, own)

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
            task_ids: which; or name them by filters, such as `status="expired"`.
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
        resolve.known(options, ResubmitManyOptions)
        filters, own = selection.split(options)
        resolve.check_batch_size(batch_size)
        resolve.terms(own, self.now())
        ids = self._chosen(task_ids, filters, "resubmit")
        of_each = cast(SubmitOptions, own)
        with self._submitting(of_each) as submission:
            report = resubmit.resubmit_many(
                self.ledger,
                ids,
                partial(self._options_like, of_each),
                batch_size=batch_size,
                archive=archive or task_ids is None,
                by=by,
            )
            submission.tasks = report.changed
        return evolve(report, changed=tuple(self._run_now(report.changed)))

    def archive(self, task_id: str, *, by: str | None = None) -> Task:
        """Set aside a task that has ended: it leaves the lists of failed and expired tasks.

        Raises:
            TaskNotFound: if there is none with this id.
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
            task_ids: which; or name them by filters, such as `status="cancelled"`.
            dry_run: change nothing, and report what would happen.
            by: who archives them, for their histories.
            **filters: see `Filters`. Unless a status is given, failed, cancelled and expired tasks
                are meant.

        Returns:
            The tasks, and the error of each that could not be archived.

        Raises:
            InvalidOptions: if neither ids nor filters are given, or both.
        """
        ids = self._chosen(task_ids, filters, "archive")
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
            task_ids: which.
            dry_run: change nothing, and report what would happen.
            by: who changes them, for their histories.
            **options: `reason` to cancel, a new deadline and `dependents` to replay, and
                `archive` and `SubmitOptions` to resubmit.

        Raises:
            InvalidOptions: if there is no such action, or an option is not valid.
            TypeError: if the action has no such option.
        """
        chosen = action_named(action, options)
        replay = replay_with_dependents if options.pop("dependents", False) else replay_in_order
        apply = replay if action == "replay" else update.change_many
        if chosen.makes_copies and not dry_run:
            return self.resubmit_many(task_ids, by=by, **options)
        if chosen.has_deadline and not chosen.makes_copies:
            resolve.deadline(options, self.now())
        transition = partial(chosen.transition, **options)
        change = BulkChange(self.ledger, transition, by, chosen.wakes, dry_run)
        with self.hooks.called_after():
            return apply(change, task_ids)

    def prune(
        self,
        *,
        older_than: timedelta,
        status: StatusName | Iterable[StatusName] | None = None,
        task_type: str | None = None,
        dry_run: bool = False,
    ) -> PruneReport:
        """Delete tasks that ended long ago, with everything that belongs to them.

        A batch is deleted once all its tasks are old enough. One that changes in the meantime is
        kept. Only old batches are read.

        Args:
            older_than: how long ago they must have last changed: at least a day.
            status: only tasks with this status, or one of these; by default, all that have ended.
            task_type: only tasks of this type, or of types that match a pattern such as `shop.*`.
            dry_run: delete nothing, and report what would be deleted.

        Raises:
            InvalidOptions: if `older_than` is less than a day, or a status is not final.
            StoreUnsuitable: if the store can't delete an object on the condition that it has not
                changed.
            StoreError: if the store can't be used; some may have been deleted by then.
        """
        selection = Selection.of(
            {"status": status, "task_type": task_type}, default=ALL_ENDED.statuses
        )
        for each in selection.statuses:
            if not each.is_final:
                raise InvalidOptions(f"Only tasks that have ended can be pruned, not {each} ones.")
        pruner = Pruner(self.ledger, older_than, selection, is_dry=dry_run)
        if not dry_run:
            self.schedules.plan()  # a run that is not noted yet would be stored again
        return pruner.prune()

    def _chosen(
        self, task_ids: Iterable[str] | None, filters: Mapping[str, Any], action: str
    ) -> Sequence[str]:
        """Return the given ids, or those of the tasks that match the filters."""
        given = {name for name, value in filters.items() if value is not None}
        if given if task_ids is not None else not given - {"limit"}:
            raise InvalidOptions(
                "Specify the tasks: pass their ids, or filters such as status=, but not both. "
                "A limit alone is not enough."
            )
        if task_ids is not None:
            return update.normalized(task_ids)
        wanted = Selection.of(cast(Filters, filters), default=ACTIONS[action].default_statuses)
        return [task.id for task in self.inspector.tasks(wanted)]

    def _change(self, task_id: str, name: str, by: str | None, /, **options: Any) -> Task:
        action = action_named(name, options)
        transition = partial(action.transition, **options)
        with self.hooks.called_after():
            return update.change_one(self.ledger, task_id, transition, by=by, wake=action.wakes)


def connect(
    url: str | None = None,
    *,
    by: str | None = None,
    coalesce: bool = False,
    immediate: bool = False,
    **options: Any,
) -> Queue:
    """Open the queue in a store.

    Args:
        url: `s3://bucket/prefix`, `sqlite:///queue.db` or `memory:`. Without it and without
            `bucket=` or `path=`, the environment variable `BUQUET_URL` decides.
        by: the author of changes, recorded in histories; the default is the user and host.
        coalesce: whether tasks that threads submit at the same time share writes: see
            `Queue.batching`.
        immediate: whether `submit` runs each task before it returns, with the workers that this
            process has created for the queue. For tests.
        **options: see `open_store`: `bucket=`, `prefix=`, `endpoint_url=`, `client=`, …

    Raises:
        ConfigurationError: saying what to set.
    """
    for name, given in {"coalesce": coalesce, "immediate": immediate}.items():
        if not isinstance(given, bool):  # "False", from the environment, would count as true
            raise ConfigurationError(f"{name} must be True or False, not {given!r}.")
    options.setdefault("on_request", metrics.count_request)
    store = open_store(url, **options)
    queue = Queue(store, by=by, coalesce=coalesce, immediate=immediate)
    queue.opener = partial(connect, url, by=by, coalesce=coalesce, **options)
    return queue


def _pausable(task_type: str | None) -> str:
    """Return the name of a pause, also as `Queue.paused` gives it."""
    return EVERYTHING if task_type in (None, EVERYTHING) else keys.check_task_type(task_type)
