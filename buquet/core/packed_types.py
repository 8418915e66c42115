"""Keeps a heartbeat small if its worker has a type for each task in each queue, as Celery's has."""

from collections import defaultdict
from collections.abc import Mapping

from attrs import evolve

from buquet.core.calls import queue_in_type, type_in_queue, without_queue
from buquet.core.records import WorkerRecord

MAX_PLAIN_TYPES = 100
"""A record with more types is packed."""

_KEY = "types_in_queues"


def packed(record: WorkerRecord) -> WorkerRecord:
    """Return a record to store, which names each task once for all of its queues."""
    if len(record.queue_by_type) <= MAX_PLAIN_TYPES:
        return record
    queues_by_type: dict[str, list[str]] = defaultdict(list)
    plain_types = []
    for task_type in record.task_types:
        if queue_name := queue_in_type(task_type):
            queues_by_type[without_queue(task_type)].append(queue_name)
        else:
            plain_types.append(task_type)
    types_by_queues: dict[tuple[str, ...], list[str]] = defaultdict(list)
    for task_type, queue_names in queues_by_type.items():
        types_by_queues[tuple(queue_names)].append(task_type)
    groups = [{"types": types, "queues": list(names)} for names, types in types_by_queues.items()]
    return evolve(
        record,
        task_types=tuple(plain_types),
        queue_by_type=_without_implied_queues(record.queue_by_type),
        extra={**record.extra, _KEY: groups} if groups else record.extra,
    )


def _without_implied_queues(queue_by_type: Mapping[str, str]) -> dict[str, str]:
    """Leave out what `queue_of` can infer, but keep each queue's name among the values."""
    kept = {}
    seen_names = set()
    for task_type, name in queue_by_type.items():
        if name not in seen_names or queue_in_type(task_type) != name:
            kept[task_type] = name
        seen_names.add(name)
    return kept


def unpacked(record: WorkerRecord) -> WorkerRecord:
    """Restore the `task_types` of a stored record.

    Raises:
        LookupError, TypeError: if the record is damaged.
    """
    if _KEY not in record.extra:
        return record
    extra = dict(record.extra)
    in_queues = [
        type_in_queue(task_type, queue_name)
        for group in extra.pop(_KEY)
        for task_type in group["types"]
        for queue_name in group["queues"]
    ]
    task_types = sorted([*record.task_types, *map(str, in_queues)])
    return evolve(record, task_types=tuple(task_types), extra=extra)
