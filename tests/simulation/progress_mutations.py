"""Faults that lose no task, but break a rule of progress or order."""

from tests.simulation.mutations import Mutation

SCHEDULER = "worker.scheduler.scheduler"

_BY_RULE = {
    "idle": [
        (
            "batches of a spent rate keep their room",
            SCHEDULER,
            "return Row(candidate, WAITING, max(not_before, verdict.until))",
            "return Row(candidate, LaneKey(entry.priority), not_before)",
        ),
        (
            "a spent rate stays closed for too long",
            "worker.scheduler.grants",
            "Verdict(reason, until, is_lasting",
            "Verdict(reason, until + 60, is_lasting",
        ),
    ],
    "priority": [
        (
            "a freed slot counts only for its own batch",
            SCHEDULER,
            "else self.first(ending)",
            "else self.first()",
        ),
        (
            "a batch that has lost a race is passed",
            SCHEDULER,
            "self._await_write(reserved.entry_key)",
            "pass",
        ),
        (
            "a batch that another thread is writing is passed",
            SCHEDULER,
            "loaded=None))\n                self._await_write(each.entry.key)",
            "loaded=None))",
        ),
        (
            "a batch that is being read is passed under its limit",
            SCHEDULER,
            "for each in self._reading.values() if limit else ():",
            "for each in ():",
        ),
    ],
    "missed": [
        (
            "tasks with a near deadline are given up",
            "worker.scheduler.ready_queue",
            "        if lane is LATE:\n",
            "        if lane is LATE or candidate.deadline < candidate.due + 4:\n",
        ),
    ],
    "overdue": [
        (
            "a late batch is passed over as damaged",
            "core.transitions",
            'return expire(task, facts, cause=cause or "")',
            'raise index.DamagedObject(batch.id, "it is late")',
        ),
    ],
}

PROGRESS_MUTATIONS = tuple(
    Mutation(*fault, breaks=rule, within=1000, family="progress")
    for rule, faults in _BY_RULE.items()
    for fault in faults
)
