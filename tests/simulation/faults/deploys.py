"""Planted faults in how schedules follow the code."""

from datetime import timedelta
from types import SimpleNamespace

from attrs import evolve

from buquet.client import schedule_sync
from buquet.client.schedules.planner import PLAN_AHEAD, Planner
from buquet.core import removals
from buquet.core.owners import Owner
from buquet.worker.run.run import Run
from tests.simulation.faults.planting import Catalog, returns, skip, with_altered

catalog = Catalog("deploys")
add, wrap = catalog.add, catalog.wrap


add("removal", "a removed schedule is not marked", Owner.has_removed, returns(False))
add("removal", "live workers protect no schedule", removals.may_declare, returns(False))
add("removal", "a restart stops a schedule", (removals, "GRACE"), timedelta(0))
add(
    "removal",
    "a restarting old worker clears the mark",
    schedule_sync._declared_again,
    returns(None),
)
add("removal", "a stopped schedule is never reviewed", (removals, "WATCHED_FOR"), timedelta(0))
add(
    "removal",
    "a stop leaves the runs that are stored ahead",
    Planner.replace,
    with_altered("_as_unplanned_version", lambda new, *_: new),
)


@wrap("removal", "a worker that reports no schedules declares none", removals.may_declare)
def _(may_declare, worker, *rest):
    return worker.declared_schedules is not None and may_declare(worker, *rest)


@wrap("removal", "a module that isn't imported counts as gone", Owner.has_removed)
def _(has_removed, owner, schedule, _is_left_out):
    return has_removed(owner, schedule, returns(False))


@wrap("removal", "a schedule stops without a live worker that lacks it", removals.reviewed)
def _(reviewed, removal, name, task_type, workers, now):
    ghost = SimpleNamespace(
        is_lapsed_at=returns(False), removed_schedules=[name], declared_schedules=()
    )
    return reviewed(removal, name, task_type, [*workers, ghost], now)


@wrap("removal", "a schedule stops only while a worker that lacks it is live", removals.reviewed)
def _(reviewed, removal, name, task_type, workers, now):
    new = reviewed(removal, name, task_type, workers, now)
    is_confirmed = any(name in worker.removed_schedules for worker in workers)
    return new if is_confirmed else evolve(new, stopped_at=removal.stopped_at)


@wrap("removal", "a burst leaves the mark as it is", schedule_sync._declared_again)
def _(declared_again, owner_name, schedule, *, stays_live):
    return declared_again(owner_name, schedule, stays_live=True)


@wrap("removal", "another app's mark outlasts a takeover", schedule_sync._declared_again)
def _(declared_again, _owner_name, schedule, **options):
    return declared_again("app", schedule, **options)


@wrap("removal", "a schedule that comes back makes up for its absence", Planner.replace)
def _(replace, planner, saved, new, now):
    if saved and saved.schedule.is_removed:
        resumed = evolve(new, planned_until=saved.schedule.planned_until)
        return planner._records.write(resumed, saved.etag)
    return replace(planner, saved, new, now)


add("downtime", "stored runs are never missed", Planner._planners_down_since, returns(None))
add(
    "downtime",
    "a suspended worker claims before it plans",
    Run._plan_before_next_claim,
    skip,
)


@wrap("downtime", "runs pile up while only sweeps go on", Planner._skip_missed_runs)
def _(skip_missed_runs, planner, schedule, now):
    skip_missed_runs(planner, evolve(schedule, unserved_since=None), now)


@wrap("downtime", "a plan is recorded before runs are skipped", Planner._skip_missed_runs)
def _(skip_missed_runs, planner, schedule, now):
    planner._plan(planner._records.read(schedule.name), now, now + PLAN_AHEAD)
    skip_missed_runs(planner, schedule, now)
