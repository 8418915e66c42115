"""The page that lists a queue's schedules, and its form."""

from datetime import datetime

from buquet.core.model import Task
from buquet.core.schedule import Schedule, why_no_next_run
from buquet.core.timing import last_activity_at
from buquet.dashboard.markup import Markup
from buquet.dashboard.page import Page, Parameters, Redirect, first_value
from buquet.dashboard.widgets import View, ago, badge, button, hidden_field, table, with_wrap_points
from buquet.errors import InvalidOptions


def schedules(view: View) -> Page:
    """Return the list of schedules."""
    now = view.queue.now()
    found = list(view.queue.schedules)
    last_runs = view.queue.inspector.last_runs(found, now)
    rows = [
        (
            with_wrap_points(schedule.name),
            schedule.zoned_rhythm,
            ago(schedule.next_run(now), now) or why_no_next_run(schedule),
            _last_run_link(view, last_runs[schedule.name], now),
            view.link_to_list(with_wrap_points(schedule.task_name), type=schedule.task_name),
            _schedule_form(view, schedule),
        )
        for schedule in found
    ]
    header = ("Name", "Runs", "Next", "Last run", "Type", "")
    body = table("Schedules", header, rows, empty="There are no schedules.")
    return Page(title="Schedules", body=body)


def _last_run_link(view: View, run: Task | None, now: datetime) -> Markup | None:
    if run is None:
        return None
    return view.link_to_task(run.id, badge(run.status), " ", ago(last_activity_at(run), now))


def _schedule_form(view: View, schedule: Schedule) -> Markup | None:
    name = schedule.name
    do = "disable" if schedule.is_enabled else "enable"
    # Only a stopped schedule has this button, so that one stray click can't delete a schedule.
    delete = button("Delete", name="do", value="delete", aria_label=f"Delete {name}")
    can_delete = schedule.is_removed or not (schedule.is_enabled or schedule.is_declared)
    return view.form(
        hidden_field("name", name),
        button(do.capitalize(), name="do", value=do, aria_label=f"{do.capitalize()} {name}"),
        button("Run now", name="do", value="trigger", aria_label=f"Run {name} now"),
        delete if can_delete else None,
    )


def change_schedule(view: View, form: Parameters) -> Redirect:
    """Enable, disable, trigger or delete a schedule."""
    name = first_value(form, "name")
    do = first_value(form, "do")
    if do == "trigger":
        return Redirect(view.link("tasks", view.queue.schedules.trigger(name).id))
    if do == "enable":
        view.queue.schedules.enable(name)
    elif do == "disable":
        view.queue.schedules.disable(name)
    elif do == "delete":
        if view.queue.schedules.get(name).is_active:
            raise InvalidOptions(f"Schedule {name!r} has been enabled again. Disable it first.")
        view.queue.schedules.delete(name)
    else:
        raise InvalidOptions(
            f"A schedule can be enabled, disabled, triggered or deleted, not {do!r}."
        )
    return Redirect(view.link("schedules"))
