"""Describes Celery's workers in their heartbeats, and finds the live ones."""

from typing import Any

from buquet.client.celery.calls import CHORD_JOIN
from buquet.client.queue import Queue
from buquet.core.records import WorkerRecord

_RECORD_KEY = "celery"
"""The key in a worker's record under which it describes Celery's worker."""


def describe_worker(consumer: Any, *, sends_entries: bool) -> dict[str, Any]:
    """Return the fields that Celery's worker adds to each heartbeat."""
    description = {
        "node": consumer.hostname,
        "takes_commands": bool(consumer.app.conf.worker_enable_remote_control),
        "sends_entries": sends_entries,
    }
    return {_RECORD_KEY: description}


def node_of(worker: WorkerRecord) -> str | None:
    """Return Celery's name for a worker, if it runs Celery's worker."""
    node: str | None = worker.extra.get(_RECORD_KEY, {}).get("node")
    return node


def entries_sent_by_workers(app: Any) -> set[str]:
    """Return the stored names of the entries of `beat_schedule` that live workers send."""
    return {
        name
        for worker in _live_workers(app.queue)
        if worker.extra.get(_RECORD_KEY, {}).get("sends_entries", True)
        for name in worker.declared_schedules or ()
    }


def workers_by_node(queue: Queue) -> dict[str, WorkerRecord]:
    """Return the live workers that take commands, by Celery's names for them."""
    described = [(each.extra.get(_RECORD_KEY, {}), each) for each in _live_workers(queue)]
    return {fields["node"]: worker for fields, worker in described if fields.get("takes_commands")}


def _live_workers(queue: Queue) -> list[WorkerRecord]:
    now = queue.now()
    workers = (each for each in queue.workers() if CHORD_JOIN in each.queue_by_type)
    return [each for each in workers if not each.is_lapsed_at(now)]
