"""Turns `beat_schedule` into buquet's schedules."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from celery import schedules
from celery.app.trace import task_has_custom
from celery.beat import BeatLazyFunc
from kombu.exceptions import EncodeError

from buquet.client.registry import Registry
from buquet.client.schedules import Periodic
from buquet.clock import EPOCH
from buquet.contrib.celery import routing
from buquet.contrib.celery.attempt import Attempt, running
from buquet.contrib.celery.backend import Backend
from buquet.contrib.celery.encoding import encode, valid_name
from buquet.errors import ConfigurationError, HandlerOutdated
from buquet.handlers.handler import Handler
from buquet.worker import TaskContext

_CLEANUP = "celery.backend_cleanup"
_CRONTAB_FIELD_SIZES = {
    "minute": 60,
    "hour": 24,
    "day_of_month": 31,
    "month_of_year": 12,
    "day_of_week": 7,
}


def is_left_to_workers(app: Any) -> bool:
    """Return whether workers run `beat_schedule`, which they do unless a scheduler is set."""
    return app.conf.beat_scheduler in ("celery.beat:PersistentScheduler", "celery.beat:Scheduler")


def entries(app: Any) -> dict[str, Any]:
    """Return the entries that `celery beat` would run, by name."""
    if not is_left_to_workers(app):
        return {}
    backend = app.backend
    needs_cleanup = not (isinstance(backend, Backend) or backend.supports_autoexpire)
    cleanup = {"task": _CLEANUP, "schedule": schedules.crontab("0", "4")}
    defaults = {_CLEANUP: cleanup} if needs_cleanup and app.conf.result_expires else {}
    return defaults | dict(app.conf.beat_schedule)


def declare(app: Any, registry: Registry) -> None:
    """Add what the app's `beat_schedule` needs to its registry."""
    registry.schedules = {}
    for name, entry in entries(app).items():
        schedule = schedule_of(app, name, entry)
        registry.schedules[schedule.name] = schedule
        queue_name = route_of(app, entry)["queue"].name
        if schedule.task_type == sender_type(queue_name):
            send = partial(send_entry, app)
            options = {"queue_name": queue_name, "ttl": None}
            handler = Handler(schedule.task_type, send, options, hooks=registry._task_hooks)  # noqa: SLF001
            registry.handlers.setdefault(schedule.task_type, handler)


def sender_type(queue_name: str) -> str:
    """Return the type of the tasks that call `send_entry` for the entries of a queue."""
    return f"celery.beat:{queue_name}"


def route_of(app: Any, entry: Any) -> dict[str, Any]:
    """Return the options of an entry's calls after routing, with a kombu queue as `queue`."""
    function = app.tasks.get(entry["task"])
    options = _options(function, entry)
    arguments = entry.get("args") or (), entry.get("kwargs") or {}
    route = app.amqp.router.route(options, entry["task"], *arguments, function)
    return {"queue": app.amqp.default_queue, **route}


def schedule_of(app: Any, name: str, entry: Any) -> Periodic:
    """Return an entry's schedule. If possible, its runs are the entry's calls themselves."""
    function = app.tasks.get(entry["task"])
    options = _options(function, entry)
    route = route_of(app, entry)
    queue = route["queue"]
    timing: Any = _timing(app, name, schedules.maybe_schedule(entry["schedule"], app=app))
    if isinstance(options.get("expires"), int | float):
        timing["ttl"] = options.pop("expires")
    is_plain = (
        function is not None
        and not task_has_custom(function, "apply_async")
        and options.keys() <= {"queue", "priority"}
        and queue.name == routing.own_queue(app, function.name)
        and not _needs_both_days(entry["schedule"])
    )
    if is_plain:
        with suppress(EncodeError):  # an argument is computed for each run
            call = encode({"args": entry.get("args") or [], "kwargs": entry.get("kwargs") or {}})
            own = routing.call_options(app, function.name, queue, route.get("priority"))
            task_type = valid_name(function.name)
            return Periodic(valid_name(name), task_type, call | {"queue": queue.name}, timing | own)
    # With the highest priority, the call doesn't wait behind its queue's backlog twice.
    return Periodic(valid_name(name), sender_type(queue.name), name, timing | {"priority": 100})


def send_entry(app: Any, name: str, context: TaskContext) -> None:
    """Send an entry's call through Celery, as `celery beat` does."""
    entry = entries(app).get(name)
    if entry is None:
        raise HandlerOutdated(f"beat_schedule has no entry {name!r}.")
    planned = context.task.scheduled_for
    if planned and _needs_both_days(entry["schedule"]):
        weekday = planned.astimezone(app.timezone).isoweekday() % 7
        if weekday not in entry["schedule"].day_of_week:
            return
    args = [_evaluated(value) for value in entry.get("args") or ()]
    kwargs = {key: _evaluated(value) for key, value in (entry.get("kwargs") or {}).items()}
    running.set(Attempt(app, context))
    options = {"task_id": context.task.id, **(entry.get("options") or {})}
    app.signature(entry["task"], args, kwargs).apply_async(**options)


def _evaluated(value: Any) -> Any:
    return value() if isinstance(value, BeatLazyFunc) else value


def _options(function: Any, entry: Any) -> dict[str, Any]:
    own = {name: getattr(function, name, None) for name in ("queue", "priority", "expires")}
    options = own | dict(entry.get("options") or {})
    return {name: value for name, value in options.items() if value is not None}


def _needs_both_days(when: Any) -> bool:
    """Return whether a crontab limits the days of both month and week. Cron would need only one."""
    if not isinstance(when, schedules.crontab):
        return False
    return len(when.day_of_month) < 31 and len(when.day_of_week) < 7


def _timing(app: Any, name: str, when: Any) -> dict[str, Any]:
    if type(when) is schedules.schedule:
        # Counted from now, each of the app's intervals would be due at the first deploy.
        return {"every": when.run_every, "starts_at": EPOCH}
    if type(when) is not schedules.crontab or when.nowfun:
        raise ConfigurationError(
            f"beat_schedule[{name!r}] must have an interval, or a crontab without nowfun. Change "
            "it, or set beat_scheduler to a subclass of Celery's scheduler, and run `celery beat`."
        )
    fields = []
    for field, size in _CRONTAB_FIELD_SIZES.items():
        values = sorted(getattr(when, field))
        is_any = len(values) == size or (field == "day_of_week" and _needs_both_days(when))
        fields.append("*" if is_any else ",".join(map(str, values)))
    return {"cron": " ".join(fields), "timezone": app.timezone}


def scheduler_class(app: Any, given: Any = None) -> Any:
    """Return the scheduler for `celery beat` or `--beat`. `given` is their `--scheduler`."""
    return given or app.conf.beat_scheduler


@contextmanager
def ticking(_app: Any) -> Iterator[None]:
    """Send the entries that are due now, and then from a thread until the block ends."""
    yield
