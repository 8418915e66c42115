"""Finds the named queue and the options of a call, from Celery's routes and task options."""

import re
from contextlib import suppress
from typing import Any

from kombu.common import Broadcast

from buquet.contrib.celery.encoding import valid_name
from buquet.contrib.celery.execution import CRASH_RETRIES
from buquet.core.retry import RetryPolicy
from buquet.errors import ConfigurationError

MAX_RETRIES_IN_ONE_TASK = 1000
"""Further retries are stored as new tasks."""

_AFTER_A_KILL = RetryPolicy(max_seconds=8)
"""Without the limit, this wait would double with each of Celery's own retries."""


def own_queue(app: Any, name: str) -> str:
    """Return the stored name of the queue that the app routes a task to."""
    queue = getattr(app.tasks.get(name), "queue", None)
    return routed_queue(app, name, {"queue": queue} if queue else {}, (), {})


def routed_queue(app: Any, name: str, options: dict[str, Any], args: Any, kwargs: Any) -> str:
    """Return the stored name of the queue that the app routes a call to."""
    with suppress(Exception):  # a router may need other arguments
        route = app.amqp.router.route(options, name, args, kwargs, app.tasks.get(name))
        return stored_name(route["queue"].name)
    return stored_name(app.conf.task_default_queue)


def destination(app: Any, message: dict[str, Any]) -> Any:
    """Return the kombu queue that a broker would put a message in.

    Raises:
        ConfigurationError: if there would be none, or several.
    """
    exchange = getattr(message["exchange"], "name", message["exchange"])
    key = message["routing_key"]
    declared = message["declare"] or []
    if not exchange and declared:
        return declared[0]
    queues = {queue.name: queue for queue in (*app.amqp.queues.copy().values(), *declared)}
    bound = [queue for queue in queues.values() if _is_bound(queue, exchange, key)]
    if len(bound) != 1 or isinstance(bound[0], Broadcast):
        raise ConfigurationError(
            f"buquet stores each call in one queue, but exchange {exchange!r} with routing key "
            f"{key!r} is a broadcast, or leads to {len(bound)} queues. Route by queue name instead."
        )
    return bound[0]


def _is_bound(queue: Any, exchange: str, key: str) -> bool:
    if queue.exchange is None or queue.exchange.name != exchange:
        return False
    if queue.exchange.type == "topic":
        wildcards = {"*": r"\.[^.]+", "#": r"(\.[^.]+)*"}
        words = queue.routing_key.split(".")
        pattern = "".join(wildcards.get(word) or re.escape(f".{word}") for word in words)
        return re.fullmatch(pattern, f".{key}") is not None
    return bool(queue.exchange.type == "fanout" or queue.routing_key == key)


def call_options(app: Any, name: str, queue: Any, priority: int | None) -> dict[str, Any]:
    """Return buquet's options for the priority and the retries of a call."""
    function = app.tasks.get(name)
    retries = getattr(function, "max_retries", 3)
    if retries is None or not 0 <= retries <= MAX_RETRIES_IN_ONE_TASK:
        retries = MAX_RETRIES_IN_ONE_TASK
    bounded = max(-100, min(100, int(priority or 0)))
    return {
        "priority": bounded and bounded * _sign_of_priorities(app, queue),
        "max_retries": getattr(function, "buquet", {}).get("max_retries", CRASH_RETRIES + retries),
        "retry_policy": _AFTER_A_KILL,
    }


def _sign_of_priorities(app: Any, queue: Any) -> int:
    """Return 1 if the app shows that it comes from RabbitMQ, or -1 if 0 runs first, as on Redis."""
    conf = app.conf
    transport = str(conf.broker_transport or conf.broker_url).partition("://")[0]
    if "redis" in transport or "sentinel" in transport:
        return -1
    if "amqp" in transport or "rabbitmq" in transport:
        return 1
    if conf.broker_transport_options.keys() & {"priority_steps", "queue_order_strategy"}:
        return -1
    has_maximum = queue.max_priority or "x-max-priority" in (queue.queue_arguments or {})
    return 1 if has_maximum or conf.task_queue_max_priority else -1


def stored_name(queue_name: str) -> str:
    """Return buquet's name for one of Celery's queues, which may have any character."""
    return valid_name(queue_name)
