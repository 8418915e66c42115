"""A function of `django.tasks` with buquet's options, and what a call of it stores."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from datetime import timedelta
from difflib import get_close_matches
from typing import Any, cast

from buquet.client.handler import HandlerOptions
from buquet.client.schedules.periodic import Periodic, ScheduleOptions
from buquet.client.submit import resolve
from buquet.client.submit.options import SubmitOptions
from buquet.contrib.django.compat import (
    InvalidTask,
    Task,
    TaskResult,
    TaskResultMismatch,
    normalize_json,
    raised_as,
)
from buquet.contrib.django.functions import add_aliases, arguments_of, signature_of
from buquet.contrib.django.handlers import make_handler
from buquet.contrib.django.queues import PREFIX
from buquet.errors import ConfigurationError, InvalidOptions

TASK_OPTIONS = SubmitOptions.__annotations__.keys() - {"priority", "schedule_at"}
"""The options of a submit, but for those that Django has its own words for."""

FUNCTION_OPTIONS = HandlerOptions.__annotations__.keys() - SubmitOptions.__annotations__.keys()
"""The options that workers read from the code, so that one call can't have its own."""

DJANGO_OPTIONS = {each.name for each in fields(Task)}
"""What Django itself knows of a task."""

_OF_RUNS = ScheduleOptions.__annotations__.keys()


@dataclass(frozen=True, slots=True, kw_only=True)
class BuquetTask(Task):  # type: ignore[misc]  # Django has no types
    """A task of `django.tasks` that takes the options of a submit and of a handler."""

    options: SubmitOptions = field(default_factory=SubmitOptions, compare=False)

    def __init__(self, *, options: SubmitOptions | None = None, **given: Any) -> None:
        require_known(given, DJANGO_OPTIONS | FUNCTION_OPTIONS)
        own, others = split(given, TASK_OPTIONS | FUNCTION_OPTIONS)
        object.__setattr__(self, "options", resolve.merged(options or SubmitOptions(), own))
        # Not super(): a dataclass with slots is another class than the one that stands here.
        Task.__init__(self, **others)
        if FUNCTION_OPTIONS & own.keys():
            try:
                add_aliases(self.module_path, make_handler(self).aliases)
            except InvalidOptions as error:
                raise InvalidTask(str(error)) from error

    def using(self, **options: Any) -> BuquetTask:
        """Return the same task with other options: those of Django, and those of `submit`.

        So `remind.using(ttl=timedelta(hours=1)).enqueue(12)` starts within the hour, or never.

        Raises:
            TypeError: if there is no such option.
            InvalidTask: if an option is out of range.
        """
        if misplaced := FUNCTION_OPTIONS & options.keys():
            raise TypeError(
                f"{min(misplaced)} applies to all calls of {self.name}. "
                f"Write @tasks.options({min(misplaced)}=…) above its @task."
            )
        require_known(options, DJANGO_OPTIONS)
        own, others = split(options)
        return cast(BuquetTask, replace(Task.using(self, **others), **own))

    def prepare(self, /, *args: Any, **kwargs: Any) -> tuple[str, Any, SubmitOptions]:
        """Return what `enqueue` would store, for `submit_on_commit` or `Queue.submit_many`.

        Raises:
            TypeError: if an argument is not JSON.
        """
        return prepare(self, self.get_backend(), args, kwargs)

    def get_result(self, result_id: str) -> TaskResult:
        """Read what became of one of its tasks."""
        with raised_as(TaskResultMismatch):
            return Task.get_result(self, result_id)

    async def aget_result(self, result_id: str) -> TaskResult:
        """Read what became of one of its tasks."""
        with raised_as(TaskResultMismatch):
            return await Task.aget_result(self, result_id)


def with_options(task: Task, options: Mapping[str, Any]) -> BuquetTask:
    """Return a task of any backend with more options."""
    given = {name: getattr(task, name) for name in DJANGO_OPTIONS if hasattr(task, name)}
    return BuquetTask(options=getattr(task, "options", None), **{**given, **options})


def prepare(
    task: Task, backend: Any, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[str, Any, SubmitOptions]:
    """Return the type, input and options that stand for a call.

    Raises:
        TypeError: if an argument is not JSON.
        InvalidPayload: if the arguments violate the function's schema.
    """
    input = {
        "task": task.module_path,
        "backend": backend.alias,
        "args": normalize_json(args),
        "kwargs": normalize_json(kwargs),
    }
    declared, handling = split(getattr(task, "options", {}))
    if "input_schema" in handling:
        make_handler(task).check_input(arguments_of(task, input, defaults=False))
    options = resolve.merged(getattr(backend, "defaults", SubmitOptions()), declared)
    if task.run_after is not None:
        options = resolve.merged(options, {"schedule_at": task.run_after})
    own: SubmitOptions = {**options, "priority": int(task.priority)}
    if own.get("unique") or own.get("idempotency_key"):
        # The key of a function, not of all functions of a queue.
        own.setdefault("idempotency_scope", task.module_path)
    return PREFIX + task.queue_name, input, own


def schedule_of(
    task: Task, name: str | None, arguments: Mapping[str, Any], given: ScheduleOptions
) -> Periodic:
    """Return a schedule that calls a function, with the function's options as defaults.

    Raises:
        TypeError: if the function does not take these arguments.
        ConfigurationError: if it has an option that runs of a schedule can't have.
    """
    try:
        signature_of(task).bind(**arguments)
    except TypeError as error:
        raise TypeError(
            f"{task.name}(): {error}. Check @tasks.periodic(…, arguments={{…}})."
        ) from None
    declared, handling = split(getattr(task, "options", {}))
    if handling.get("aliases") and name is None:
        raise ConfigurationError(
            f"{task.module_path} was renamed, so its old schedule would run beside the new one. "
            f"Pass the old name: @tasks.periodic(…, name={handling['aliases'][0]!r})."
        )
    for option, value in declared.items():
        if value and option not in (*_OF_RUNS, "ttl_seconds"):
            raise ConfigurationError(
                f"Runs of a schedule can't have {option!r}, which {task.module_path} declares. "
                "Let the schedule run another function, which enqueues this one."
            )
    task_type, input, options = prepare(task, task.get_backend(), (), arguments)
    defaults, _ = split(options, _OF_RUNS)
    if (seconds := options.get("ttl_seconds")) is not None:
        defaults["ttl"] = timedelta(seconds=seconds)
    settled = cast(ScheduleOptions, resolve.merged(defaults, cast(SubmitOptions, given)))
    return Periodic(name or task.module_path, task_type, input, settled)


def split(
    options: Mapping[str, Any], names: Collection[str] = TASK_OPTIONS
) -> tuple[SubmitOptions, dict[str, Any]]:
    """Tell some options, by default those of a submit, from the others."""
    own = {name: each for name, each in options.items() if name in names}
    others = {name: each for name, each in options.items() if name not in names}
    return cast(SubmitOptions, own), others


def require_known(given: Iterable[str], others: Collection[str]) -> None:
    """Refuse an option that is neither one of a submit nor among others.

    Raises:
        TypeError: if there is one; says which one may be meant.
    """
    known = sorted(TASK_OPTIONS | set(others))
    for name in given:
        if name in known:
            continue
        meant = "run_after" if name == "schedule_at" else name.lower()
        close = get_close_matches(meant, known, n=1)
        hint = f"Did you mean {close[0]!r}?" if close else f"Valid options: {', '.join(known)}."
        raise TypeError(f"Unknown option {name!r}. {hint}")
