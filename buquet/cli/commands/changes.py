"""The commands that change tasks: run-now, cancel, expire, replay, resubmit and archive."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any

import typer
from attrs import asdict, field, frozen

from buquet.cli.options import (
    Delay,
    DependsOn,
    DryRun,
    ExpiresAt,
    NewTtl,
    ScheduleAt,
    TaskIds,
    Ttl,
    parse_reason,
)
from buquet.cli.output import lists, show
from buquet.cli.output.report import (
    first_store_error,
    ids_to_stderr_on_failure,
    report_errors,
    report_new,
)
from buquet.cli.selection import Selector
from buquet.cli.session import Session
from buquet.cli.task_ids import find_dependencies, find_ids
from buquet.client.change.actions import ACTIONS
from buquet.client.change.update import CancelReport, ChangeReport
from buquet.client.queue import Queue
from buquet.core import texts
from buquet.core.model import Task, TaskStatus
from buquet.errors import BuquetError, InvalidOptions
from buquet.process.exits import FAILED, INTERRUPTED
from buquet.process.stopping import stop_on_signal

CHUNK_SIZE = 250
"""How many tasks are changed per call. Ctrl-C takes effect between calls."""


def _show(session: Session, queue: Queue, tasks: Sequence[Task]) -> None:
    if session.as_json:
        show.say_json([lists.as_json(task) for task in tasks])
    else:
        lists.show_tasks(tasks, queue.now())


Outcome = dict[str, Any]
"""The JSON report of a bulk change: task ids by what happened to them, and errors by id."""


@frozen(kw_only=True)
class BulkCommand:
    """A change to apply to many tasks, and the way to report it."""

    action: str
    """The key of the change in `ACTIONS`."""
    options: Mapping[str, Any] = field(factory=dict)
    is_dry_run: bool = False
    show_result: Callable[[Session, Queue, Sequence[Task]], None] = _show
    """Prints the changed tasks, if they were selected by id."""

    @property
    def done(self) -> str:
        """The past participle for messages, such as `replayed`."""
        return ACTIONS[self.action].done

    @property
    def written(self) -> str:
        """The verb for the message that stdout can't be written."""
        return "stored" if ACTIONS[self.action].makes_copies else "changed"

    def apply(self, queue: Queue, ids: Sequence[str]) -> ChangeReport:
        """Change these tasks."""
        return queue.change_many(self.action, ids, dry_run=self.is_dry_run, **self.options)

    def outcome(self, report: ChangeReport) -> Outcome:
        """Convert a report to JSON values."""
        errors = {task_id: str(error) for task_id, error in report.errors.items()}
        return {self.done: [task.id for task in report.changed], "errors": errors}

    def changed(self, outcome: Outcome) -> list[str]:
        """Return the ids of the changed tasks."""
        return [] if self.is_dry_run else outcome[self.done]

    def summary(self, outcome: Outcome) -> str:
        """Return a sentence with the number of changed tasks."""
        would_be = "would be " if self.is_dry_run else ""
        return f"{texts.count(len(outcome[self.done]), 'task')} {would_be}{self.done}."


class Cancel(BulkCommand):
    """Cancels tasks. Running tasks are only asked to stop, so they are counted separately."""

    def outcome(self, report: ChangeReport) -> Outcome:
        """Convert a report to JSON values."""
        changed = {task.id: task for task in report.changed}
        return asdict(CancelReport.of(changed | dict(report.errors)))

    def changed(self, outcome: Outcome) -> list[str]:
        """Return the ids of the tasks that were cancelled or asked to stop."""
        return [] if self.is_dry_run else outcome["cancelled"] + outcome["requested"]

    def summary(self, outcome: Outcome) -> str:
        """Return a sentence with the numbers of tasks cancelled and asked to stop."""
        would_be = "would be " if self.is_dry_run else ""
        asked = f"{len(outcome['requested']):,} running {would_be}asked to stop"
        return f"{super().summary(outcome).rstrip('.')}; {asked}."


def run_now(session: Session, *, selector: Selector, dry_run: DryRun = False) -> None:
    """Make scheduled and retrying tasks due now.

    They keep their deadlines, and queue up behind the tasks that are already due.

    Example: buquet run-now --retrying --type shop.mail
    """
    _run(session, selector, BulkCommand(action="run_now", is_dry_run=dry_run))


def cancel(
    session: Session,
    *,
    selector: Selector,
    dry_run: DryRun = False,
    reason: Annotated[
        str, typer.Option(parser=parse_reason, metavar="TEXT", help="The reason, for the history.")
    ] = "",
) -> None:
    """Cancel pending tasks, and ask running ones to stop.

    The handler decides whether a running task stops.

    Example: buquet cancel --type 'shop.*' --dry-run
    """

    def show_result(session: Session, queue: Queue, tasks: Sequence[Task]) -> None:
        for task in tasks:
            if task.status is TaskStatus.RUNNING and not dry_run:
                show.note(f"{task.id} is running: its handler was asked to stop.")
        _show(session, queue, tasks)

    change = Cancel(
        action="cancel", options={"reason": reason}, is_dry_run=dry_run, show_result=show_result
    )
    if selector.only_type is None:
        _run(session, selector, change)
        return
    with session.queue() as queue:  # the batches of a type are found without reading any
        report = queue.cancel_by_type(selector.only_type, dry_run=dry_run, reason=reason)
    _print_summary(session, change, asdict(report))
    for batch_id, text in report.errors.items():
        show.error(f"batch {batch_id}: {texts.clean(text)}")
    if report.errors:
        raise typer.Exit(FAILED)


def expire(session: Session, *, task_ids: TaskIds) -> None:
    """Expire pending tasks now, whatever their deadlines.

    Example: buquet expire 8f3a
    """
    _run(session, Selector(task_ids=task_ids), BulkCommand(action="expire"))


def replay(
    session: Session,
    *,
    selector: Selector,
    dry_run: DryRun = False,
    ttl: NewTtl = None,
    expires_at: ExpiresAt = None,
    dependents: Annotated[
        bool, typer.Option("--dependents", help="Also replay what was cancelled because of them.")
    ] = False,
) -> None:
    """Make failed or cancelled tasks pending again.

    They keep their ids. If a task's deadline has passed, pass a new one. An expired task can't be
    replayed: resubmit it.

    Example: buquet replay --status failed --since 2h
    """
    options = {"ttl": ttl, "expires_at": expires_at, "dependents": dependents}
    _run(session, selector, BulkCommand(action="replay", options=options, is_dry_run=dry_run))


def archive(session: Session, *, selector: Selector, dry_run: DryRun = False) -> None:
    """Archive tasks that have ended.

    They are removed from the failed, cancelled and expired lists.

    Example: buquet archive --until 7d
    """
    _run(session, selector, BulkCommand(action="archive", is_dry_run=dry_run))


def resubmit(
    session: Session,
    *,
    selector: Selector,
    dry_run: DryRun = False,
    ttl: Ttl = None,
    expires_at: ExpiresAt = None,
    delay: Delay = None,
    schedule_at: ScheduleAt = None,
    depends_on: DependsOn = None,
) -> None:
    """Submit copies of tasks that have ended.

    A copy has the type, input and options of the old task, but not its deadline or schedule. Given
    ids, it prints the new ones. Tasks selected by filters are counted, and archived once they have
    a copy.

    Example: buquet resubmit --status expired --ttl 1h
    """
    options = {
        **session.given(ttl=ttl, expires_at=expires_at, delay=delay, schedule_at=schedule_at),
        # So that the same command, given again, goes on with the others.
        "archive": not selector.task_ids,
    }
    if depends_on:
        if "-" in depends_on and "-" in (selector.task_ids or ()):
            raise InvalidOptions("Only one of the task ids and --depends-on can read stdin.")
        with session.queue() as queue:
            options["depends_on"] = find_dependencies(queue, depends_on)

    def show_result(session: Session, queue: Queue, tasks: Sequence[Task]) -> None:
        if session.as_json:
            show.say_json([task.to_dict() for task in tasks])
        report_new(session, tasks, queue)

    change = BulkCommand(
        action="resubmit",
        options=options,
        is_dry_run=dry_run,
        show_result=_show if dry_run else show_result,
    )
    _run(session, selector, change)


# --- how it is done


def _run(session: Session, selector: Selector, change: BulkCommand) -> None:
    """Change the selected tasks, report on them, and exit with the right code."""
    if selector.task_ids and selector.limit is not None:
        raise InvalidOptions("Pass ids or --limit, not both.")
    with session.queue() as queue:
        if selector.task_ids:
            code = _change_by_ids(session, queue, selector.task_ids, change)
        else:
            ids = selector.find(session, queue, ACTIONS[change.action])
            code = _change_by_filters(session, queue, ids, change)
    if code:
        raise typer.Exit(code)


def _change_by_ids(session: Session, queue: Queue, typed: list[str], change: BulkCommand) -> int:
    """Change and show the named tasks. Return the exit code."""
    ids, errors = find_ids(queue, typed)
    report = change.apply(queue, ids)
    errors += report.errors.values()
    code = report_errors(errors, is_all=not report.changed)
    with ids_to_stderr_on_failure(change.changed(change.outcome(report)), change.written):
        change.show_result(session, queue, report.changed)
    if change.is_dry_run and report.changed:
        show.note("Nothing was changed. This is a preview.")
    return code


def _change_by_filters(
    session: Session, queue: Queue, ids: Sequence[str], change: BulkCommand
) -> int:
    """Change the matching tasks in chunks. Return the exit code."""
    outcome = change.outcome(ChangeReport())
    errors: list[BuquetError] = []
    left = len(ids)
    # A dry run stores nothing, so a chunk would not see the replays of earlier chunks.
    size = max(left, 1) if change.is_dry_run and change.action == "replay" else CHUNK_SIZE
    with (
        stop_on_signal(queue.store.clock, INTERRUPTED) as stop,
        show.progress(len(ids)) as advance,
    ):
        for start in range(0, len(ids), size):
            chunk = ids[start : start + size]
            report = change.apply(queue, chunk)
            for name, more in change.outcome(report).items():
                if name == "errors":
                    outcome[name] |= more
                else:
                    outcome[name] += more
            errors += report.errors.values()
            left -= len(chunk)
            advance(len(chunk))
            if stop.is_set() or first_store_error(report.errors.values()):
                break
    code = report_errors(errors)
    _print_summary(session, change, outcome)
    if left:
        others = texts.count(left, "task is", "tasks are")
        show.note(f"{others} left. Run the same command again to continue.")
    return INTERRUPTED if left and stop.is_set() else code


def _print_summary(session: Session, change: BulkCommand, outcome: Outcome) -> None:
    with ids_to_stderr_on_failure(change.changed(outcome), change.written):
        if session.as_json:
            show.say_json({"dry_run": change.is_dry_run} | outcome)
        else:
            show.say(change.summary(outcome))
