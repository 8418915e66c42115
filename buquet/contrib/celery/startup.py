"""Does what Celery's worker does at startup and shutdown, and warns of settings without effect."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable, Iterator
from typing import Any

from attrs import frozen
from celery import Task, signals
from celery.app import trace
from celery.app.defaults import DEFAULTS

from buquet.contrib.celery import beat
from buquet.contrib.celery.backend import Backend
from buquet.contrib.celery.request_fields import HOSTNAME
from buquet.events.hooks import submit_scope
from buquet.worker.worker import in_isolated_child

logger = logging.getLogger(__name__)

_NO_EVENTS = "buquet sends no events, so use `buquet dashboard` instead of Flower."
_ONLY_JSON = "buquet stores only JSON."
_NO_REDELIVERY = "A failed task isn't delivered again, so use autoretry_for."

_ADVICE_BY_SETTING = {
    "beat_cron_starting_deadline": "Give the entries the option `expires`.",
    "task_acks_on_failure_or_timeout": _NO_REDELIVERY,
    "task_acks_on_failure": _NO_REDELIVERY,
    "task_acks_on_timeout": _NO_REDELIVERY,
    "task_protocol": "Calls need protocol 2.",
    "task_send_sent_event": _NO_EVENTS,
    "task_serializer": _ONLY_JSON,
    "worker_autoscaler": "Pass --processes.",
    "worker_consumer": "buquet has its own worker.",
    "worker_direct": "Give each worker a queue of its own with --queue-name.",
    "worker_log_format": "Pass --log-format, or configure logging.",
    "worker_max_memory_per_child": "Pass --max-memory and --processes.",
    "worker_max_tasks_per_child": "Pass --max-tasks and --processes.",
    "worker_send_task_events": _NO_EVENTS,
    "worker_soft_shutdown_timeout": "Pass --grace.",
    "worker_task_log_format": "Pass --log-format, or configure logging.",
}
_ADVICE_BY_RESULT_SETTING = {
    "result_expires": "Results are kept until you prune them, so pass --prune-after.",
    "result_failure_expires": "Failures are kept until you prune them.",
    "result_serializer": _ONLY_JSON,
}
_UNSENT_SIGNALS = ("beat_init", "heartbeat_sent", "task_received", "worker_shutting_down")


@frozen(eq=False)
class _Sender:
    """What the receivers of worker signals get in place of Celery's worker."""

    app: Any
    hostname: str = HOSTNAME
    pool_cls: str = "threads"


def default_threads(app: Any) -> int:
    """Return 1, unless the app asks for threads. Code for prefork may not be thread-safe."""
    if _uses_threads(app):
        return min(int(app.conf.worker_concurrency or os.cpu_count() or 1), 1000)
    return 1


def _uses_threads(app: Any) -> bool:
    return app.conf.worker_pool in ("threads", "gevent", "eventlet")


def start(app: Any) -> None:
    """Send the signals of a worker's startup."""
    # Celery's receivers would close the database connection of the test that runs a drain.
    if submit_scope.get():
        return
    sender = _Sender(app)
    signals.celeryd_init.send(sender=HOSTNAME, instance=sender, conf=app.conf, options={})
    signals.worker_init.send(sender=sender)
    is_main_process = not in_isolated_child.is_set()
    if is_main_process:  # a child forwards its log records
        _set_up_logging(app)
        if problems := list(ignored_settings(app)):
            logger.warning("This Celery app works differently on buquet. %s", " ".join(problems))
    signals.celeryd_after_setup.send(sender=HOSTNAME, instance=sender, conf=app.conf)
    app.loader.init_worker_process()
    signals.worker_process_init.send(sender=None)
    # Django's LOGGING disables it by default. Sentry would report buquet's line as a second event.
    logging.getLogger(trace.__name__).disabled = False
    if is_main_process:
        signals.worker_ready.send(sender=sender)


def stop(app: Any) -> None:
    """Send the signals of a worker's shutdown."""
    if submit_scope.get():
        return
    signals.worker_process_shutdown.send(sender=None, pid=os.getpid(), exitcode=0)
    if not in_isolated_child.is_set():
        signals.worker_shutdown.send(sender=_Sender(app))


def _set_up_logging(app: Any) -> None:
    level = logger.getEffectiveLevel()
    task_log = logging.getLogger(trace.__name__)
    # Under --quiet, Celery would still log each task's result.
    if level > logging.INFO and not task_log.level:
        task_log.setLevel(level)
    options = {"sender": None, "loglevel": level, "logfile": None, "colorize": False}
    if signals.setup_logging.send(format=app.conf.worker_log_format, **options):
        return
    signals.after_setup_logger.send(
        logger=logging.root, format=app.conf.worker_log_format, **options
    )
    signals.after_setup_task_logger.send(
        logger=logging.getLogger("celery.task"), format=app.conf.worker_task_log_format, **options
    )


def ignored_settings(app: Any) -> Iterator[str]:
    """Yield a description of each setting, task option or signal that buquet can't honour."""
    yield from _settings_without_effect(app)
    if any(app.steps.values()):
        yield "Bootsteps don't run. Use the signals worker_ready and worker_shutdown."
    if "django_celery_beat" in sys.modules and beat.is_left_to_workers(app):
        yield "django-celery-beat's schedules run only if beat_scheduler names its scheduler."
    for name in _UNSENT_SIGNALS:
        if getattr(signals, name).receivers:
            yield f"The signal {name} is never sent."
    yield from _ignored_task_options(app)


def _settings_without_effect(app: Any) -> Iterator[str]:
    advice = _ADVICE_BY_SETTING.copy()
    if isinstance(app.backend, Backend):
        advice |= _ADVICE_BY_RESULT_SETTING
    if not _uses_threads(app):
        advice["worker_concurrency"] = "Pass --processes."
    for name, text in advice.items():
        if name in DEFAULTS and app.conf[name] != DEFAULTS[name]:
            yield f"{name} has no effect. {text}"
    if app.conf.broker_transport_options.get("queue_order_strategy") in ("priority", "sorted"):
        yield "queue_order_strategy has no effect. Queues take turns, so give calls a priority."


def _ignored_task_options(app: Any) -> Iterator[str]:
    own_tasks = [task for name, task in app.tasks.items() if not name.startswith("celery.")]
    is_limited = not app.conf.worker_disable_rate_limits
    checks: dict[str, Callable[[Any], object]] = {
        "A rate_limit applies to each process, so --processes multiplies it": (
            lambda task: is_limited and task.rate_limit
        ),
        "A time limit can't interrupt a blocking call without buquet={'isolate': True}": (
            lambda task: _has_time_limit(task) and not getattr(task, "buquet", {}).get("isolate")
        ),
        "Custom Request and Strategy classes aren't used": (
            lambda task: (task.Request, task.Strategy) != (Task.Request, Task.Strategy)
        ),
        "Calls are refused unless their serializer is 'json'": (
            lambda task: task.serializer not in ("json", app.conf.task_serializer)
        ),
        "A failed task isn't delivered again despite acks_on_failure_or_timeout": (
            lambda task: task.acks_on_failure_or_timeout != app.conf.task_acks_on_failure_or_timeout
        ),
    }
    for text, applies in checks.items():
        if names := sorted(task.name for task in own_tasks if applies(task)):
            more = f" and {len(names) - 3} more" if len(names) > 3 else ""
            yield f"{text}: {', '.join(names[:3])}{more}."


def _has_time_limit(task: Any) -> bool:
    conf = task.app.conf
    limits = task.time_limit, task.soft_time_limit, conf.task_time_limit, conf.task_soft_time_limit
    return any(limits)
