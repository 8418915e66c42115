"""The methods of `Queue` that find tasks and wait for them."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from typing import Unpack, overload

from buquet.client.query import waiting
from buquet.client.query.inspector import Inspector
from buquet.client.query.selection import Filters, MoreFilters, Selection, StatusName
from buquet.client.query.stats import Stats
from buquet.core import keys
from buquet.core.commit import task_in
from buquet.core.model import Revision, Task
from buquet.core.records import Progress, WorkerRecord
from buquet.ledger.ledger import Ledger
from buquet.store.patience import one_operation

logger = logging.getLogger("buquet.client.queue")  # users filter their logs by this name


class ReadMethods:
    """Reads a queue."""

    ledger: Ledger
    inspector: Inspector

    def now(self) -> datetime:
        """Return the store's time, by which deadlines are judged."""
        return self.ledger.now()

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
            InvalidOptions: if a status does not exist, or a filter is not valid; at the end of
                the iteration, if the types of a named queue are not known.
        """
        given: Filters = {"status": status, "task_type": task_type, "limit": limit, **filters}
        return self._selected(self.inspector.select(given))

    def _selected(self, wanted: Selection) -> Iterator[Task]:
        yield from self.inspector.tasks(wanted)
        self._log_notice(wanted)

    def _log_notice(self, wanted: Selection) -> None:
        if wanted.notice:
            logger.warning("%s", wanted.notice)

    def stats(self, *, queue_name: str | Iterable[str] | None = None) -> Stats:
        """Count unfinished tasks, and the failed, expired and cancelled ones of the last day.

        Args:
            queue_name: only the tasks and workers of this named queue, or of these.

        Raises:
            InvalidOptions: if the types of that queue are not known.
        """
        wanted = self.inspector.select({"queue_name": queue_name})
        found = self.inspector.stats(self.workers(), wanted.queues, is_quick=False)
        self._log_notice(wanted)
        return found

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
