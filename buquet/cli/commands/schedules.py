"""The commands `schedule …`: list, show, add, enable, disable, trigger, delete and sync."""

from datetime import datetime, timedelta
from itertools import islice
from typing import Annotated, Any

import typer
from attrs import asdict
from rich.text import Text

from buquet.cli import options
from buquet.cli.output import lists, show
from buquet.cli.output.tables import format_value, show_columns
from buquet.cli.reading import read_input
from buquet.cli.session import Session
from buquet.cli.settings import config_file_of
from buquet.client.queue import Queue
from buquet.client.schedule_sync import OwnerAndSchedules, sync_schedules
from buquet.core import texts
from buquet.core.model import Task
from buquet.core.owners import CONFIG_FILE_OWNER, Owner
from buquet.core.schedule import CatchUp, Schedule, why_no_next_run
from buquet.core.times import fields_as_json, rfc3339
from buquet.core.timing import last_activity_at
from buquet.process import stdout

NEXT_RUNS_SHOWN = 5

ScheduleName = Annotated[str, typer.Argument(metavar="NAME", help="The schedule's name.")]


def _parse_ttl(text: str) -> timedelta | str:
    return text if text == "next" else options.parse_duration_option(text)


def list_schedules(session: Session) -> None:
    """List the schedules, with their next and last runs.

    Example: buquet schedule list
    """
    with session.queue() as queue:
        now = queue.now()
        found = list(queue.schedules)
        last = queue.inspector.last_runs(found, now)
    if session.as_json:
        show.say_json([_as_json(each, now) | _last_run_as_json(last[each.name]) for each in found])
    elif not found:
        show.note("There are no schedules.")
    elif show.terminal():
        rows = [(*_list_row(each, now), _last_run_text(last[each.name], now)) for each in found]
        show_columns(("SCHEDULE", "WHEN", "NEXT", "TYPE", "LAST STATUS"), rows, has_names=True)
    else:
        for schedule in found:
            show.print_fields(*_list_row(schedule, now))


def show_schedule(session: Session, *, name: ScheduleName) -> None:
    """Show a schedule, and its next runs.

    Example: buquet schedule show report
    """
    with session.queue() as queue:
        now = queue.now()
        schedule = queue.schedules.get(name)
        last = queue.inspector.last_run(schedule, now)
    runs = _next_runs(schedule, now)
    if session.as_json:
        following = {"next_runs": [rfc3339(each) for each in runs]}
        show.say_json(_as_json(schedule, now) | following | _last_run_as_json(last))
        return
    for key, value in _as_json(schedule, now).items():
        is_unremarkable = key == "next_run" or (key == "is_removed" and not value)
        if value not in (None, {}) and not is_unremarkable:
            shown = texts.payload(value) if key == "input" else format_value(value, now)
            show.say(Text.assemble((f"{key}: ", "bold"), texts.clean(shown)))
    if last is not None:
        show.say(f"last: {last.id} {_last_run_text(last, now)}")
    for run in runs:
        show.say(f"next: {texts.when(run, now)}")


def _next_runs(schedule: Schedule, now: datetime) -> list[datetime]:
    first = schedule.next_run(now)
    return [first, *islice(schedule.after(first), NEXT_RUNS_SHOWN - 1)] if first else []


def add(  # noqa: PLR0913 -- each is an option of the command
    session: Session,
    *,
    name: Annotated[str, typer.Argument(metavar="NAME", help="A name for the schedule.")],
    task_type: options.TaskTypeOption,
    given_input: options.Input = "null",
    cron: Annotated[
        str | None, options.option("LINE", "When to run: five fields as in cron, or @daily.")
    ] = None,
    every: Annotated[timedelta | None, options.duration("The time between two runs.")] = None,
    timezone: Annotated[
        str | None,
        options.option(
            "ZONE", "The cron expression's time zone: Europe/Berlin. Default: UTC, or Django's."
        ),
    ] = None,
    ttl: Annotated[
        Any,
        typer.Option(
            parser=_parse_ttl,
            metavar="DURATION|next",
            help="The deadline of each run, counted from when it is due. "
            "Use next to expire it when the next run is due.",
        ),
    ] = None,
    starts_at: Annotated[
        datetime | None, options.time("The earliest time at which the schedule may run.")
    ] = None,
    ends_at: Annotated[
        datetime | None, options.time("The schedule runs only before this time.")
    ] = None,
    catch_up: Annotated[
        CatchUp,
        options.choice(
            CatchUp, "latest|all|none", "Which missed runs to catch up on after downtime."
        ),
    ] = CatchUp.LATEST,
    execution: options.ExecutionOptions,
) -> None:
    """Save a schedule, replacing any with the same name.

    Example: buquet schedule add report -t report --cron '0 6 * * 1'
    """
    with session.queue(is_new=True) as queue:
        task_type, value, _ = session.stored_call((task_type, read_input(given_input), {}))
        schedule = queue.schedules.save(
            name,
            task_type,
            value,
            cron=cron,
            every=every,
            starts_at=starts_at,
            ends_at=ends_at,
            catch_up=catch_up,
            **session.given(timezone=timezone, ttl=ttl, **asdict(execution)),
        )
        _print_next_run(session, schedule, queue.now())


def enable(session: Session, *, name: ScheduleName) -> None:
    """Enable a schedule again, from now on.

    Example: buquet schedule enable report
    """
    with session.queue() as queue:
        _print_next_run(session, queue.schedules.enable(name), queue.now())


def disable(session: Session, *, name: ScheduleName) -> None:
    """Disable a schedule, and cancel its planned runs.

    Example: buquet schedule disable report
    """
    with session.queue() as queue:
        _print_next_run(session, queue.schedules.disable(name), queue.now())


def trigger(session: Session, *, name: ScheduleName) -> None:
    """Run a schedule now, and print the task id.

    Example: buquet schedule trigger report
    """
    with session.queue() as queue:
        task = queue.schedules.trigger(name)
    with show.ids_to_stderr_if_stdout_fails([task.id], "stored"):
        session.print_result(task.to_dict(), task.id)


def delete(session: Session, *, name: ScheduleName) -> None:
    """Delete a schedule, and cancel its planned runs.

    Example: buquet schedule delete report
    """
    with session.queue() as queue:
        queue.schedules.delete(name)
    session.print_result({"deleted": name}, f"{name}: deleted")


def sync(
    session: Session,
    *,
    target: options.WorkerPathArgument = None,
    prune: Annotated[
        bool, options.flag("--prune", "Delete schedules that are no longer declared.")
    ] = False,
) -> None:
    """Save the schedules from your configuration file and code.

    A worker also saves the schedules declared in its code when it starts.

    Example: buquet schedule sync app.tasks:worker
    """
    file = config_file_of(session.root_context)
    in_file: list[OwnerAndSchedules] = []
    if file.path is not None:
        in_file.append(
            (Owner(name=CONFIG_FILE_OWNER, folder=str(file.path.parent)), file.schedules)
        )
    has_app = target or session.app
    if in_file and (file.schedules or prune) and not has_app:
        with session.queue(is_new=True) as queue:
            _sync_and_report(session, queue, in_file, prune=prune)
        return
    with stdout.reserved_for_json(session.as_json):
        worker = session.load_worker(session.worker(target))
    _sync_and_report(session, worker.queue, [*in_file, *worker.declarations()], prune=prune)


def _sync_and_report(
    session: Session, queue: Queue, given: list[OwnerAndSchedules], *, prune: bool
) -> None:
    report = sync_schedules(queue, given, prune=prune)
    now = queue.now()
    for name in report.deleted:
        show.note(f"{name}: deleted")
    if session.as_json:
        show.say_json([_as_json(schedule, now) for schedule in report.saved])
    else:
        for schedule in report.saved:
            show.print_fields(*_list_row(schedule, now))


def _as_json(schedule: Schedule, now: datetime) -> dict[str, Any]:
    following = schedule.next_run(now)
    internal = "withdrawn", "input_defaults", "open_options", "removal", "unserved_since", "beat"
    stored = fields_as_json(
        schedule, *internal, "triggered_id", "function_options", "tenant_schema"
    )
    if schedule.beat:
        stored |= dict.fromkeys(("every_seconds", "timezone", "starts_at", "ends_at"))
        stored |= {"task_type": schedule.task_name, "rhythm": schedule.rhythm}
    next_run = rfc3339(following) if following else None
    return stored | {"is_removed": schedule.is_removed, "next_run": next_run}


def _print_next_run(session: Session, schedule: Schedule, now: datetime) -> None:
    following = schedule.next_run(now)
    state = f"runs next at {texts.when(following, now)}" if following else why_no_next_run(schedule)
    session.print_result(_as_json(schedule, now), f"{schedule.name}: {state}")


def _list_row(schedule: Schedule, now: datetime) -> tuple[str, ...]:
    following = schedule.next_run(now)
    if show.terminal():
        rhythm = schedule.zoned_rhythm
        task = schedule.task_name
        next_run = following and texts.relative(following, now, units=1)
    else:
        rhythm = schedule.rhythm
        task = schedule.task_name if schedule.beat else schedule.task_type
        next_run = following and texts.absolute(following)
    return (
        schedule.name,
        texts.clean(rhythm),
        next_run or why_no_next_run(schedule),
        texts.clean(task),
    )


def _last_run_as_json(run: Task | None) -> dict[str, Any]:
    return {"last_run": lists.as_json(run, ("id", "status", "updated_at")) if run else None}


def _last_run_text(run: Task | None, now: datetime) -> str:
    return f"{run.status} {texts.relative(last_activity_at(run), now, units=1)}" if run else "-"
