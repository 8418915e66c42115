"""Starts Celery's worker for `buquet worker` and `Worker.run`, and translates their settings."""

import logging
import os
import threading
import warnings
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from attrs import evolve
from celery import concurrency, signals
from celery._state import _set_task_join_will_block
from celery.app import trace
from celery.concurrency import prefork
from celery.exceptions import SecurityWarning
from celery.utils.log import current_process_index, get_multiprocessing_logger
from celery.worker import state
from kombu.asynchronous import set_event_loop

from buquet.client.sandbox import is_test_run
from buquet.concurrency import hosts
from buquet.contrib.celery import execution, routing, startup
from buquet.contrib.celery.feed import Guest
from buquet.errors import BuquetError
from buquet.handlers.handler import Handler
from buquet.process import exits, exporter
from buquet.store.names import full_url_of
from buquet.worker import RunReport, Worker
from buquet.worker.execute.processes import importing
from buquet.worker.settings import Settings
from buquet.worker.worker import in_isolated_child, worker_parts_of


def can_host(app: Any, worker: Worker) -> bool:
    """Return whether Celery's worker can have this process. If not, calls run as in a drain."""
    is_in_use = app._registry.feed or importing.get() or in_isolated_child.is_set()  # noqa: SLF001
    if is_in_use or is_test_run() or not hosts.is_main_thread(threading.current_thread()):
        return False
    return full_url_of(worker.queue.store) != "memory:" and any(_served(app, worker)[0])


def host(app: Any, worker: Worker, run: Callable[[], RunReport]) -> RunReport:
    """Call a worker's `run` inside Celery's worker, and return its report."""
    settings = worker.settings
    of_celery, native = _served(app, worker)
    pool_name = _pool_name(app, settings, of_celery)
    options: dict[str, Any] = {"concurrency": settings.threads}
    if issubclass(concurrency.get_implementation(pool_name), prefork.TaskPool):
        if settings.pool_size == 0:
            raise exits.ExitProcess(exits.NOT_NEEDED)
        options = _prefork_options(app, settings)
        worker.settings = _beside_prefork(settings, has_native_tasks=bool(native))
    if settings.pool_size == 0:  # replies from processes with one name would replace each other
        options["hostname"] = f"celery{os.getpid()}@%h"
    native_queue_names = tuple({handler.queue_name for handler in native})
    guest = Guest(worker, run, Future(), native_queue_names)
    _keep_logging(app)
    signals.worker_process_init.connect(_keep_metrics_of_predecessor)
    try:
        with worker._stopping_on_signals():  # noqa: SLF001
            controller = app.Worker(
                buquet_guest=guest,
                pool_cls=pool_name,
                queues=_select_queues(app, settings),
                loglevel=logging.root.level or logging.DEBUG,
                redirect_stdouts=False,
                quiet=True,
                **options,
            )
            controller.install_platform_tweaks = lambda _: None  # they would take over the signals
            controller.start()
    finally:
        worker.settings = settings
        _forget_celerys_worker(app)
    if not guest.outcome.done() or guest.outcome.cancelled():
        raise BuquetError("Celery's worker has stopped before it could run a task.")
    return guest.outcome.result()


def _served(app: Any, worker: Worker) -> tuple[list[Handler], list[Handler]]:
    """Return the handlers of the app that a worker serves, and its other handlers."""
    task_types = worker.task_types
    handlers = worker_parts_of(worker).handlers.handlers
    own_types = app._registry.handlers  # noqa: SLF001
    of_celery = [handlers[name] for name in task_types if name in own_types]
    return of_celery, [handlers[name] for name in task_types if name not in own_types]


def _pool_name(app: Any, settings: Settings, handlers: list[Handler]) -> Any:
    if not hasattr(os, "fork"):
        return "threads"
    runners = [
        each.function for each in handlers if isinstance(each.function, execution.TaskRunner)
    ]
    if any(execution.own_options(runner.function).get("isolate") for runner in runners):
        return "prefork"
    if startup.uses_threads(app):
        return "threads"
    if settings.threads > 1:  # Celery's threads would ignore the limits
        return "prefork" if startup.has_time_limits(app) else "threads"
    return app.conf.worker_pool


def _prefork_options(app: Any, settings: Settings) -> dict[str, Any]:
    """Return the options of a pool that runs as many calls as the processes and threads would."""
    options: dict[str, Any] = {"concurrency": settings.threads * (settings.pool_size or 1)}
    if settings.pool_size is None and settings.threads == 1:
        options["concurrency"] = app.conf.worker_concurrency or 1
    if settings.pool_size:
        options["max_tasks_per_child"] = settings.max_tasks
    if settings.max_memory:
        options["max_memory_per_child"] = settings.max_memory // 1024
    return options


def _beside_prefork(settings: Settings, *, has_native_tasks: bool) -> Settings:
    """Return the settings of a worker whose process forks, and so must run no native tasks."""
    max_tasks = settings.max_tasks
    if max_tasks and settings.pool_size:  # the pool replaces only its own children
        max_tasks = min(max_tasks * settings.pool_size, 10**9) if has_native_tasks else None
    max_memory = settings.max_memory if has_native_tasks else None
    return evolve(
        settings, isolates_all=has_native_tasks, max_tasks=max_tasks, max_memory=max_memory
    )


def _select_queues(app: Any, settings: Settings) -> list[str] | None:
    if settings.queue_names is None:
        return None
    queues = app.amqp.queues
    known = {routing.stored_name(name): name for name in queues}
    names = [known.get(name, name) for name in settings.queue_names]
    for name in names:
        if name not in queues:  # even if the app creates no missing queues, it may be a native one
            queues.add(name)
    return names


def _keep_logging(app: Any) -> None:
    """Keep Celery from replacing the handlers and the format that this process has."""
    app.conf.worker_hijack_root_logger = False
    # It recommends an option that only Celery's own command has.
    warnings.filterwarnings("ignore", "You're running the worker with superuser", SecurityWarning)
    for logger in (get_multiprocessing_logger(), logging.getLogger("celery.task")):
        logger.handlers = logger.handlers or logging.root.handlers.copy()
    # Django's LOGGING may disable them. Sentry would report buquet's line as a second event.
    for name in execution.LOGGER_NAMES:
        logging.getLogger(name).disabled = False
    level = logging.getLogger("buquet").getEffectiveLevel()
    if level > logging.DEBUG:
        logging.getLogger(trace.__name__).addFilter(_has_no_return_value)
    # buquet logs each task itself, unless it is told to be quiet.
    logging.getLogger("celery.worker.strategy").setLevel(logging.WARNING)
    if level > logging.INFO:
        for name in ("celery.app", "celery.apps", "celery.worker"):
            logging.getLogger(name).setLevel(level)


def _has_no_return_value(record: logging.LogRecord) -> bool:
    return bool(record.msg != trace.LOG_SUCCESS)


def _keep_metrics_of_predecessor(**_: Any) -> None:
    """Otherwise each replaced child would leave files in the supervisor's folder of metrics."""
    exporter.number_this_fork(current_process_index() or 0)


def _forget_celerys_worker(app: Any) -> None:
    """Reset Celery's globals, so that this process can run a worker again."""
    app._registry.feed = None  # noqa: SLF001
    state.should_stop = None
    state.should_terminate = None
    set_event_loop(None)
    _set_task_join_will_block(False)
