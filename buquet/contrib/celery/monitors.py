"""Sends the events that Celery's worker doesn't: of sent calls, and of calls that buquet ends."""

import os
from functools import lru_cache, partial
from typing import Any

from celery import states
from celery.events import Event
from celery.exceptions import TaskRevokedError
from celery.utils.time import utcoffset
from kombu.exceptions import ContentDisallowed

from buquet.client.celery.states import has_reported
from buquet.client.queue import Queue
from buquet.clock import SystemClock
from buquet.contrib.celery import failures, nodes
from buquet.contrib.celery.board import Message
from buquet.contrib.celery.courier import courier_of
from buquet.contrib.celery.request_fields import HOSTNAME, request_of
from buquet.core.model import Task

NODE_CACHE_SECONDS = 10


def report_sent(app: Any, event: dict[str, Any], headers: dict[str, Any]) -> None:
    """Pass on the event that Celery makes for `task_send_sent_event`."""
    message = _message(app, event, headers)
    courier_of(app).send(message.exchange, lambda: message)


def report_end(function: Any, task: Task) -> None:
    """Tell monitors about a call that has expired, was revoked, or has lost its worker."""
    app = function.app
    courier = courier_of(app)
    feed = app._registry.feed if courier.is_watching else None  # noqa: SLF001
    if not function.send_events or (feed and not feed.sends_task_events):
        return
    for name, fields in _events_of_end(function, task):
        details = {"utcoffset": utcoffset(), "pid": os.getpid(), "clock": app.clock.forward()}
        event = Event(name, **details, **fields)
        make = partial(_message_from_worker, app, app.queue, event, feed and feed.hostname)
        courier.send(app.conf.event_exchange, make)


def _events_of_end(function: Any, task: Task) -> list[tuple[str, dict[str, Any]]]:
    error = failures.unhandled_error(task)
    # A change of a schedule cancels the runs that it had stored ahead of their time.
    is_withdrawn = task.scheduled_for and task.cancelled_at and not task.attempt
    if error is None or is_withdrawn or has_reported(task, states.REVOKED):
        return []
    try:
        request = request_of(function, task)
    except ContentDisallowed:
        return []
    call = {"uuid": request["id"]}
    if not isinstance(error, TaskRevokedError):
        return [("task-failed", call | {"exception": repr(error), "traceback": None})]
    # Only the first of these events tells a monitor the call's name and arguments.
    shown = {"name": function.name, "args": request["argsrepr"], "kwargs": request["kwargsrepr"]}
    for name in ("root_id", "parent_id", "retries", "eta", "expires"):
        shown[name] = request.get(name)
    end = {"terminated": False, "signum": None, "expired": error.args == ("expired",)}
    return [("task-received", call | shown), ("task-revoked", call | end)]


def _message_from_worker(
    app: Any, queue: Queue, event: dict[str, Any], node: str | None
) -> Message:
    """Send an event in a worker's name, or Flower would list this process as an offline worker."""
    node = node or _any_node(queue, SystemClock().monotonic() // NODE_CACHE_SECONDS)
    return _message(app, event | {"hostname": node}, {"hostname": node})


@lru_cache(maxsize=1)
def _any_node(queue: Queue, _period: float) -> str:
    return min(nodes.workers_by_node(queue), default=HOSTNAME)


def _message(app: Any, event: dict[str, Any], headers: dict[str, Any]) -> Message:
    return Message.of(
        event,
        app.conf.event_serializer,
        exchange=app.conf.event_exchange,
        routing_key=event["type"].replace("-", "."),
        headers=headers,
    )
