"""Reads a stored call as the fields of Celery's `self.request`."""

from __future__ import annotations

import socket
from typing import Any

from buquet.contrib.celery import failures, records
from buquet.contrib.celery.encoding import decode
from buquet.core.model import Task

HOSTNAME = f"celery@{socket.gethostname()}"


def request_of(function: Any, task: Task) -> dict[str, Any]:
    """Return the fields of `self.request`. A schedule's run has none of them stored."""
    call = decode(task.input or {})
    stored = call.get("request", {})
    celery_id = str(stored.get("id") or task.headers.get(records.ID_HEADER, task.id))
    properties = stored.get("properties", {})
    delivery = {
        "exchange": "",
        "routing_key": (task.input or {}).get("queue"),
        "priority": properties.get("priority"),
        "redelivered": bool(failures.kill_count(task) or task.reschedule_count),
    }
    return {
        "root_id": celery_id,
        **stored,
        "id": celery_id,
        "task": function.name,
        "args": call.get("args", []),
        "kwargs": call.get("kwargs", {}),
        "retries": stored.get("retries", 0) + failures.retry_count(task),
        "expires": task.expires_at and task.expires_at.isoformat(),
        "hostname": HOSTNAME,
        "correlation_id": celery_id,
        "delivery_info": delivery,
        "properties": {"correlation_id": celery_id, **properties},
    }
