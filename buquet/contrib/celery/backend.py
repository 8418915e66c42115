"""Celery's result backend on the queue. All of Celery's private backend names are in this file.

A result is its task's output, and any other state is the task's progress data. A state that fits in
neither, or that comes from outside the task, goes in the note of its id.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from itertools import count
from typing import Any

from celery import exceptions, states
from celery.backends.base import BaseBackend
from celery.result import result_from_tuple
from kombu.exceptions import EncodeError

from buquet.concurrency.backoff import backoff_seconds
from buquet.contrib.celery import failures, records
from buquet.contrib.celery.attempt import Attempt, current_attempt, waiting_out_outages
from buquet.contrib.celery.encoding import decode, encode
from buquet.contrib.celery.records import Record
from buquet.core.model import Task, TaskStatus
from buquet.core.timing import ended_at
from buquet.errors import BuquetError, InvalidPayload, TaskNotFound

logger = logging.getLogger(__name__)

Meta = dict[str, Any]
"""A state in Celery's format, with its time in epoch seconds as `at`. A forgotten one has only
that time."""


class Backend(BaseBackend):  # type: ignore[misc]  # Celery has no types
    """Answers `AsyncResult` from the app's queue."""

    supports_autoexpire = True  # workers prune, so beat needs no `celery.backend_cleanup`

    def __init__(self, app: Any, **options: Any) -> None:
        super().__init__(app, **options | {"serializer": "json", "accept": ["json"]})

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float = 0.5,
        on_interval: Callable[[], object] | None = None,
        **_: Any,
    ) -> Meta:
        """Poll for a result, at first much more often than every `interval` seconds."""
        clock = self.app.queue.store.clock
        started_at = clock.monotonic()
        for polls in count():
            meta: Meta = self.get_task_meta(task_id)
            # This raises the exception of a failed earlier step, as `get` does before it waits.
            if on_interval and meta["status"] != states.SUCCESS:
                on_interval()
            if meta["status"] in states.READY_STATES:
                return meta
            if timeout is not None and clock.monotonic() - started_at >= timeout:
                break
            clock.sleep(backoff_seconds(polls // 2, first=0.01, longest=interval))
        raise exceptions.TimeoutError("The operation timed out.")

    def _store_result(
        self,
        task_id: str | None,
        result: Any,
        state: str,
        traceback: str | None = None,
        request: Any = None,
        **_: Any,
    ) -> None:
        is_eager = getattr(request, "is_eager", False)
        if task_id is None or (is_eager and not self.app.conf.task_store_eager_result):
            return
        fields = self._get_result_meta(result, state, traceback, request)
        meta = {name: value for name, value in fields.items() if value is not None}
        attempt = current_attempt(self.app)
        if attempt and attempt.celery_id == str(task_id):
            meta["at"] = attempt.context.now().timestamp()
            attempt.meta = self._encode_own_state(meta, attempt)
            if state == states.SUCCESS:
                return
            # An errback is another task, which may read the state before this attempt has ended.
            if not (state == states.FAILURE and getattr(request, "errbacks", None)):
                with suppress(InvalidPayload):  # it is too large
                    data = encode(meta | {"traceback": None})
                    attempt.context.report_progress(0, str(state), data=data)
                    return
        self._write_to_note(str(task_id), meta)

    def _encode_own_state(self, meta: Meta, attempt: Attempt) -> Meta:
        task = attempt.context.task
        if task.forget_input:  # result_extended adds the arguments
            meta.pop("args", None)
            meta.pop("kwargs", None)
        try:
            return encode(meta)
        except EncodeError:
            # Without a result backend, Celery never serializes a result, so any value is fine.
            if self.app.conf.result_backend or self.app.backend_cls or "chord" in attempt.request:
                raise
            _warn_of_dropped_result(task.name)
            meta.pop("result", None)
            return encode(meta)

    def _write_to_note(self, celery_id: str, meta: Meta) -> None:
        record = records.read(self.app, celery_id)
        current = self._current_meta(record)
        # A worker that has lost its lease may still fail a task that another has completed.
        if current.get("status") == states.SUCCESS and "status" in meta:
            return
        # The clock of the previous state's writer may be ahead of ours.
        at = max(self.app.queue.now().timestamp(), current.get("at", 0) + 0.001)
        changes = {"state": encode(meta | {"at": at}), "state_of": _version_of(record.task)}
        records.edit_note(self.app, celery_id, lambda note: note | changes)

    def _get_task_meta_for(self, task_id: str) -> Meta:
        attempt = current_attempt(self.app)
        meta = _as_meta(attempt.meta) if attempt and attempt.celery_id == str(task_id) else {}
        if not (meta and _is_final(meta)):  # another process may have stored a state since
            meta = _latest([meta, self._current_meta(records.read(self.app, str(task_id)))])
        pending: Meta = {
            "status": states.PENDING,
            "result": None,
            "traceback": None,
            "children": [],
        }
        decoded: Meta = self.meta_from_decoded(pending | meta | {"task_id": task_id})
        return decoded

    def _current_meta(self, record: Record) -> Meta:
        task, note = record
        metas = [waiting_out_outages(self.app, partial(self._meta_of, task))] if task else []
        if "state" in note:
            noted = decode(note["state"])
            if not _is_final(noted) or _is_still_at(note["state_of"], task):
                metas.append(noted)
        return _latest(metas)

    def _meta_of(self, task: Task) -> Meta:
        if task.outcome is TaskStatus.COMPLETED:
            return _as_meta(task.output)
        if error := failures.unhandled_error(task):
            return {
                "status": failures.state_after(error),
                "result": self.prepare_exception(error),
                "date_done": ended_at(task).isoformat(),
                "at": ended_at(task).timestamp(),
            }
        progress = task.last_progress
        if task.status is TaskStatus.RUNNING:
            with suppress(TaskNotFound):
                progress = self.app.queue.progress(task.id) or progress
        meta = _as_meta(progress.data if progress else None)
        # Until the task has failed in the store, a kill would make it run again.
        if not meta or (_is_final(meta) and not task.status.is_final):
            return {}
        if task.last_traceback and meta["status"] in states.EXCEPTION_STATES:
            frames = task.last_traceback
            meta["traceback"] = (
                f"Traceback (most recent call last):\n{frames}: {task.error_message}"
            )
        return meta

    def _forget(self, task_id: str) -> None:
        self._write_to_note(str(task_id), {})

    def _save_group(self, group_id: str, result: Any) -> Any:
        self._set_group(group_id, encode({"results": result.as_tuple()}))
        return result

    def _restore_group(self, group_id: str) -> Meta | None:
        group = records.read_note(self.app, str(group_id)).get("group")
        return {"result": result_from_tuple(decode(group)["results"], self.app)} if group else None

    def _delete_group(self, group_id: str) -> None:
        self._set_group(group_id, None)

    def _set_group(self, group_id: str, group: Any) -> None:
        records.edit_note(self.app, str(group_id), lambda note: note | {"group": group})


def consult_queue_for_unfinished_results(backend: Any) -> None:
    """Make an app's own backend notice tasks that a process without the app has ended.

    A sweep from cron can't reach that backend, so an expired task would stay PENDING there.
    """
    read_backend = backend.get_task_meta

    def get_task_meta(task_id: str, *args: Any, **options: Any) -> Any:
        meta = read_backend(task_id, *args, **options)
        if meta["status"] in states.READY_STATES:
            return meta
        error = None
        with suppress(BuquetError):  # this backend must keep working without the store
            task = records.read(backend.app, str(task_id)).task
            error = failures.unhandled_error(task) if task else None
        if error is None:
            return meta
        backend.store_result(task_id, error, failures.state_after(error))
        return read_backend(task_id, *args, **options)

    backend.get_task_meta = get_task_meta


def _as_meta(stored: Any) -> Meta:
    meta = decode(stored) if isinstance(stored, dict) else {}
    return meta if {"status", "at"} <= meta.keys() else {}


def _latest(metas: list[Meta]) -> Meta:
    """Return the latest state, but prefer a final state to a late report of progress."""
    return max(filter(None, metas), key=lambda meta: (_is_final(meta), meta["at"]), default={})


def _is_final(meta: Meta) -> bool:
    return "status" not in meta or meta["status"] in states.READY_STATES


def _version_of(task: Task | None) -> list[Any] | None:
    return [task.id, task.version] if task else None


def _is_still_at(version: list[Any] | None, task: Task | None) -> bool:
    """Return whether a task has only finished, if anything, since it had this version.

    A final state no longer holds once its task runs again, or another task has taken the id.
    """
    if version and task and task.status.is_final:
        return bool(version[0] == task.id)
    return version == _version_of(task)


@cache
def _warn_of_dropped_result(name: str) -> None:
    logger.warning(
        "Task %s returned a value that can't be stored as JSON, so its result is None. Return JSON "
        "values, or set ignore_result=True.",
        name,
    )
