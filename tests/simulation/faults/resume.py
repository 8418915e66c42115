"""Planted faults that give a task the wrong progress, or none.

Codes such as G4 refer to the numbered guarantees in docs/guarantees.md.
"""

from buquet.core import codec, transitions
from buquet.core.model import changed
from buquet.ledger.worker_records import WorkerRecords
from buquet.worker import jobs
from buquet.worker.claim import write
from buquet.worker.execute import runner
from tests.simulation.faults.planting import Catalog

catalog = Catalog("resume")
add, wrap = catalog.add, catalog.wrap

add(
    "resume",
    "an attempt leaves no progress",
    transitions.with_progress,
    lambda _, task, progress: task,
)
add(
    "attempt",
    "raise_if_stopping uses an attempt",
    (runner, "stopped"),
    lambda _, claim: jobs.cut_off(claim),
)


@wrap("resume", "an attempt without a report erases the progress", transitions.with_progress)
def _(_with_progress, task, progress):
    return changed(task, last_progress=progress)


@wrap("resume", "a new input keeps the progress", transitions.replace)
def _(replace, task, facts, **terms):
    return changed(replace(task, facts, **terms), last_progress=task.last_progress)


@wrap("resume", "a new input from 0.5 keeps the progress", codec._without_outdated_progress)
def _(check, task, progress):
    unchanged = changed(task, version=progress.extra.get("version", task.version), history=())
    return changed(task, last_progress=check(unchanged, progress).last_progress)


@wrap(
    "resume",
    "a recovery takes the report of any claim",
    WorkerRecords.last_report,
)
def _(_last_report, records, task):
    record = records._lapsed.get(task.worker_id)
    return record and record.progress.get(task.id)


@wrap("resume|G4", "progress is stored without the lease", write.with_outcomes)
def _(with_outcomes, batch, outcomes, lease_ids, facts):
    reports = {outcome.claim.task.id: outcome.claim.progress for outcome in outcomes}
    batch = transitions.change_tasks(
        batch, facts, lambda task: transitions.with_progress(task, reports.get(task.id))
    )
    return with_outcomes(batch, outcomes, lease_ids, facts)
