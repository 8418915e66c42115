"""Declares a Celery app's tasks, queues and schedules to buquet."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from fractions import Fraction
from functools import partial
from typing import Any

from celery.app import trace
from celery.utils.time import rate

from buquet.client.registry import Registry
from buquet.contrib.celery import beat, execution, routing, startup
from buquet.contrib.celery.encoding import valid_name
from buquet.contrib.celery.request_fields import HOSTNAME
from buquet.core.calls import type_in_queue
from buquet.core.model import Task, cached
from buquet.errors import ConfigurationError, RetryableError
from buquet.handlers.handler import Handler
from buquet.handlers.tenants import tenant_of_type

TASK_OPTIONS = ("concurrency", "forget_input", "isolate", "limit", "max_retries", "rate")
"""The options of buquet that a task can have, as in `@app.task(buquet={"isolate": True})`."""


class _TaskHandler(Handler):
    """Makes each queue a tenant, since Celery's workers take from their queues in turn."""

    @cached
    def default_tenant(self) -> str:
        """The default queue needs no tenant, which spares apps with one queue the bookkeeping."""
        runner: Any = self.function
        is_default = self.queue_name == runner.function.app.conf.task_default_queue
        return "" if is_default else tenant_of_type(f"celery queue {self.queue_name}")


class CeleryRegistry(Registry):
    """Has a handler for each of an app's tasks that this process has needed so far."""

    def __init__(self, app: Any) -> None:
        super().__init__(name=f"celery:{app.main}")
        self._app = app
        self._task_handlers: dict[str, Handler] = {}
        """The handlers of Celery's tasks, without their copies for other queues."""
        self._queue_names: set[str] = set()
        for register in (self.on_failed, self.on_expired, self.on_cancelled):
            register(self._report_end)
        self.on_startup(partial(startup.start, app))
        self.on_shutdown(partial(startup.stop, app))

    def declare(self, name: str) -> str:
        """Add a task's handler if the app has the task, and return its type."""
        task_type = valid_name(name)
        function = self._app.tasks.get(name)
        if function is not None and task_type not in self._task_handlers:
            runner = execution.TaskRunner(function)
            options = self._options_of(function)
            handler = _TaskHandler(task_type, runner, options, hooks=self._task_hooks)
            self._task_handlers[task_type] = self.handlers.setdefault(task_type, handler)
        return task_type

    def declare_all(self) -> None:
        """Add a handler for each task that the app has imported."""
        for name in list(self._app.tasks):
            self.declare(name)

    def load(self) -> None:
        """Import the app's tasks as Celery's worker does, and declare them with their schedules."""
        app = self._app
        app.loader.init_worker()
        trace.setup_worker_optimizations(app, HOSTNAME)
        self.declare_all()
        beat.declare(app, self)
        self._add_named_queues(app.amqp.queues)  # routing the tasks has added their queues

    def _add_named_queues(self, names: Collection[str]) -> None:
        """Let each task run in each queue, since Celery's calls may choose any."""
        self._queue_names.update(names)
        for task_type, handler in self._task_handlers.copy().items():
            for name in self._queue_names:
                if type_in_queue(task_type, name) not in self.handlers:
                    copy = handler.in_queue(name)
                    self.handlers[copy.task_type] = copy

    def _options_of(self, function: Any) -> dict[str, Any]:
        conf = self._app.conf
        own = getattr(function, "buquet", {})
        has_known_options = isinstance(own, Mapping) and own.keys() <= set(TASK_OPTIONS)
        if not has_known_options or getattr(own.get("limit"), "per", None):
            raise ConfigurationError(
                f"Task {function.name} has buquet={own!r}, but a Celery task supports only "
                f"{', '.join(TASK_OPTIONS)}, and no limit with per."
            )
        time_limit = function.time_limit or conf.task_time_limit
        per_second = 0 if conf.worker_disable_rate_limits else rate(function.rate_limit)
        starts, seconds = Fraction(per_second).limit_denominator(86400).as_integer_ratio()
        return {
            "queue_name": routing.own_queue(self._app, function.name),
            "fair": False,
            "order_per": None,
            "rate": f"{starts}/{seconds}s" if starts else None,
            "timeout_seconds": time_limit or routing.NO_TIME_LIMIT_SECONDS,
            "retry_on": RetryableError,
            "ttl": None,  # a Django project's default is meant for its native tasks
            **own,
        }

    def _report_end(self, task: Task) -> None:
        if handler := self._task_handlers.get(task.name):
            runner: Any = handler.function
            execution.report_end(runner.function, task)
