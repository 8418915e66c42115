"""`Queue` and `connect`. The methods that act on tasks are in `methods`."""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any, Literal, Self

from attrs import evolve

from buquet.client.immediate import Immediate
from buquet.client.intake import Intake
from buquet.client.methods.change import ChangeMethods
from buquet.client.prune import ALL_ENDED, Pruner, PruneReport
from buquet.client.query.inspector import Inspector
from buquet.client.query.selection import StatusName
from buquet.client.schedules.schedules import Schedules
from buquet.client.submit.coalesce import Coalescer
from buquet.core import keys
from buquet.core.records import EVERYTHING, QUEUE, Control, Pause, queue_names
from buquet.core.times import Duration
from buquet.errors import ConfigurationError, InvalidOptions
from buquet.events import lazy_metrics
from buquet.events.hooks import Hooks
from buquet.events.reporter import Reporter
from buquet.handlers.hooks import Hook, register, register_middleware
from buquet.ledger.ledger import Ledger
from buquet.store import Store, open_store
from buquet.store.base import with_defaults
from buquet.store.patience import one_operation


class Queue(ChangeMethods):
    """A task queue in a store. Threads can share it, and it can be used after a fork.

    Args:
        store: where the tasks are.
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
        self.hooks = Hooks(by_loop=bool(immediate))
        metrics = lazy_metrics.load()
        on_lost_race = metrics.count_lost_race if metrics else lambda _: None
        self.ledger = Ledger(with_defaults(store), by=by, chance=chance, on_lost_race=on_lost_race)
        self.ledger.doorbell.is_rung = doorbell
        self.intake = Intake()
        self.reporter = Reporter(self.hooks, self.intake.handlers)
        if metrics:
            self.ledger.observers.append(metrics.observe_commit)
        self.ledger.observers.append(self.reporter.observe_commit)
        self.inspector = Inspector(self.ledger, partial(_queue_by_type, self.intake))
        self.immediate = Immediate(self if immediate == "eager" else None) if immediate else None
        if self.immediate and immediate == "eager":
            self.ledger.observers.append(self.immediate.observe)
        self.schedules = Schedules(self.ledger, self.intake, self.hooks)
        """Recurring tasks."""
        self.opener: partial[Queue] | None = None
        """The call of `connect` that made it, for a child process to repeat."""
        self._coalescer = Coalescer(self.ledger)
        self._batching = {self} if coalesce else set()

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

    def middleware(self, surround: Hook) -> Hook:
        """Wrap each submit through this queue in a context manager.

        The function gets the `Submission` and returns a context manager, or has one `yield`, as
        with `contextlib.contextmanager`. Headers that it adds travel with the tasks, to the
        worker's middleware. If it raises, nothing is submitted. Usable as a decorator.
        """
        return register_middleware(surround, self.intake.middleware)

    @one_operation
    def pause(
        self,
        task_type: str | None = None,
        *,
        queue_name: str | Iterable[str] | None = None,
        by: str | None = None,
    ) -> None:
        """Keep workers from starting tasks of a type, a named queue or any type, until `resume`.

        They notice at their next heartbeat. Running tasks continue, and deadlines still apply.
        To pause one function of a Django queue, pass its dotted path. Workers of 0.3 and earlier
        ignore the pause of a named queue.

        Raises:
            InvalidOptions: if it is no task type or queue name, or if both are given.
        """
        names = _pausable(task_type, queue_name)
        new = dict.fromkeys(names, Pause(self.now(), by or self.ledger.by))
        self.ledger.control.change(lambda old: evolve(old, paused={**new, **old.paused}))

    @one_operation
    def resume(
        self, task_type: str | None = None, *, queue_name: str | Iterable[str] | None = None
    ) -> None:
        """Let workers start tasks of a type or a named queue again; with neither, end all pauses.

        Raises:
            InvalidOptions: as `pause` does, or if everything is paused, these tasks included.
        """
        names, ends_all = _pausable(task_type, queue_name), task_type is None and queue_name is None

        def edit(control: Control) -> Control:
            if EVERYTHING in control.paused and EVERYTHING not in names:
                raise InvalidOptions(
                    f"Everything is paused, {names[0]} included. Resume without a type to clear "
                    "all pauses."
                )
            left = {key: each for key, each in control.paused.items() if key not in names}
            return evolve(control, paused={} if ends_all else left)

        self.ledger.control.change(edit)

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
        for each in selection.statuses:
            if not each.is_final:
                raise InvalidOptions(f"Only tasks that have ended can be pruned, not {each} ones.")
        pruner = Pruner(self.ledger, older_than, selection, is_dry=dry_run)
        if not dry_run:
            self.schedules.plan()  # a run that is not noted yet would be stored again
        report = pruner.prune()
        if selection.queues and not report.tasks:
            selection.queues.require_known()
        self._log_notice(selection)
        return report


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
        hint = " It may also be 'eager'." if name == "immediate" else ""
        # "False", from the environment, would count as true.
        if not isinstance(given, bool) and not (hint and given == "eager"):
            raise ConfigurationError(f"{name} must be True or False, not {given!r}.{hint}")
    if metrics := lazy_metrics.load():
        options.setdefault("on_request", metrics.count_request)
    store = open_store(url, **options)
    queue = Queue(store, by=by, coalesce=coalesce, doorbell=doorbell, immediate=immediate)
    queue.opener = partial(connect, url, by=by, coalesce=coalesce, doorbell=doorbell, **options)
    return queue


def _pausable(task_type: str | None, queue_name: str | Iterable[str] | None) -> list[str]:
    """Return the keys of pauses. The type may be a key as `Queue.paused` gives it."""
    if queue_name is not None and task_type is not None:
        raise InvalidOptions("Pass a task type or a queue name, not both.")
    if isinstance(task_type, str) and task_type.startswith(QUEUE):
        queue_name = task_type.removeprefix(QUEUE)
    if queue_name is not None:
        return [QUEUE + name for name in queue_names(queue_name)]
    return [EVERYTHING if task_type in (None, EVERYTHING) else keys.check_task_type(task_type)]


def _queue_by_type(intake: Intake) -> dict[str, str]:
    known = (each for handlers in intake.handlers.maps for each in tuple(handlers.items()))
    return {task_type: intake.on_site(handler).queue_name for task_type, handler in known}
