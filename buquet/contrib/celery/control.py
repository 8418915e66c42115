"""Replaces Celery's remote commands and its connection to the broker."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, NoReturn

import celery.app.control
import kombu.transport.base
from celery import states

from buquet.contrib.celery import records
from buquet.core.iterables import as_tuple
from buquet.errors import ConfigurationError

logger = logging.getLogger(__name__)


def refuse(what: str, advice: str) -> NoReturn:
    """Raise the error for a feature of Celery that needs a broker."""
    raise ConfigurationError(f"This Celery app runs on buquet, so {what} can't work. {advice}")


class NoBroker(kombu.transport.base.Transport):  # type: ignore[misc]  # kombu has no types
    """Stands in for the broker, so that nothing connects to one."""

    driver_type = driver_name = "buquet"

    def establish_connection(self) -> object:
        """Return a connection without opening anything."""
        return self

    def close_connection(self, _connection: object) -> None:
        """Do nothing."""

    def create_channel(self, _connection: object) -> NoReturn:
        """Refuse to reach the broker."""
        refuse("a channel to the broker", "Use `buquet list`, `buquet top` or `buquet cancel`.")


class Control(celery.app.control.Control):  # type: ignore[misc]  # Celery has no types
    """Revokes tasks, and answers `ping` from workers' heartbeats. It refuses other commands."""

    def broadcast(
        self,
        command: str,
        arguments: dict[str, Any] | None = None,
        destination: Any = None,
        *,
        reply: bool = False,
        callback: Callable[[Any], object] | None = None,
        **_: Any,
    ) -> list[Any] | None:
        """Run a remote command. With `reply`, return an answer for each host with a live worker."""
        if command == "revoke":
            self._revoke(**arguments or {})
        elif command != "ping":
            refuse(f"the remote command {command!r}", "Use `buquet workers` or `buquet list`.")
        if not reply:
            return None
        queue = self.app.queue
        hosts = {worker.host for worker in queue.workers() if not worker.is_lapsed_at(queue.now())}
        nodes = as_tuple(destination) or sorted(f"celery@{host}" for host in hosts)
        answer = {"ok": "pong" if command == "ping" else "revoked"}
        replies = [{node: answer} for node in nodes if node.rpartition("@")[2] in hosts]
        if callback:
            for each in replies:
                callback(each)
        return replies

    def _revoke(self, task_id: Any, terminate: bool = False, **_: Any) -> None:
        app = self.app
        app._registry.declare_all()  # noqa: SLF001 -- their hooks tell Celery of the cancellation
        for celery_id in map(str, as_tuple(task_id)):
            task, note = records.read(app, celery_id)
            if task is None or task.status.is_final:
                self._revoke_unsent(celery_id)
                task, note = records.read(app, celery_id)  # it may have been sent meanwhile
            if task is None:
                continue
            task_ids = {task.id, *records.all_task_ids(celery_id, note)}
            app.queue.cancel_many(task_ids, reason="revoked")
            handler = app._registry.handlers.get(task.name)  # noqa: SLF001
            is_isolated = handler and handler.options.get("isolate")
            if terminate and task.status == "running" and not is_isolated:
                logger.warning(
                    "Task %s keeps running, since terminate=True stops only tasks that have "
                    'buquet={"isolate": True}.',
                    celery_id,
                )

    def _revoke_unsent(self, celery_id: str) -> None:
        """Revoke a call that may still be sent, such as a later step of a chain."""
        app = self.app
        state = app.backend.get_state(celery_id)
        if state in states.READY_STATES:
            return
        until = (app.queue.now() + records.ID_RESERVED_FOR).timestamp()
        records.edit_note(app, celery_id, lambda note: note | {"revoked_until": until})
        if state == states.PENDING:
            app.backend.mark_as_revoked(celery_id, "revoked")
