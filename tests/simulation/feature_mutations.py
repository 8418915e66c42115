"""Planted faults of limits and dependencies, by the rule that each breaks."""

from tests.simulation.mutations import Mutation

_BY_RULE = {
    "concurrency": [
        (
            "the slots of others are not counted",
            "core.slots",
            "concurrency - held - ahead",
            "concurrency - ahead",
        ),
        (
            "a lost race for a slot counts as won",
            "worker.claim.shared_limits",
            ".record is not new:",
            ".record is None:",
        ),
        ("heartbeats do not renew slots", "core.slots", "and key in record.limits", "and False"),
        (
            "a new slot is evicted before a heartbeat names it",
            "ledger.limit_records",
            "now < each.until or ",
            "",
        ),
        (
            "slots are used on after a lapse",
            "worker.scheduler.grants",
            "grant.slots, grant.is_certain = 0, False",
            "pass",
        ),
        (
            "a claim starts on a slot from before a lapse",
            "worker.scheduler.scheduler",
            "reserved.lapses == self._grants.lapses",
            "True",
        ),
        (
            "slots in use are given back",
            "worker.scheduler.grants",
            "kept or None",
            "None",
        ),
        (
            "the tasks of a batch are taken to have one key",
            "worker.claim.choice",
            "return by_key[best], best",
            "return tasks, best",
        ),
    ],
    "rate": [
        (
            "the starts of others are ignored",
            "worker.scheduler.grants",
            "max(next_start, soonest)",
            "soonest",
        ),
        (
            "only the first start of a block is recorded",
            "worker.scheduler.grants",
            "last_start=starts[-1] if",
            "last_start=starts[0] if",
        ),
        (
            "a start never lapses",
            "worker.scheduler.grants",
            "bisect_right(self.starts, now - START_WITHIN)",
            "0",
        ),
    ],
    "leak": [
        (
            "a stopping worker keeps its slots for its grace period",
            "worker.claim.claims",
            "self._dispatcher.release_idle_slots(at_once=True)",
            "pass",
        ),
        ("a dead worker keeps its slots", "core.slots", " and not record.is_lapsed_at(now)", ""),
        (
            "heartbeats renew slots that their worker does not know of",
            "core.slots",
            " and key in record.limits",
            "",
        ),
        (
            "unused slots are kept",
            "worker.scheduler.grants",
            "max(kept_for, self._write_takes)",
            "math.inf",
        ),
        (
            "a claim that was not made keeps its slot",
            "worker.scheduler.scheduler",
            "self._grants.end(key, unused,",
            "self._grants.end(key, 0,",
        ),
    ],
    "order": [
        (
            "one ended task counts for its batch",
            "core.dependencies",
            "return all(task is None or",
            "return any(task is None or",
        ),
        (
            "a cancelled dependency counts as completed",
            "core.dependencies",
            "(None, TaskStatus.COMPLETED)",
            "(None, TaskStatus.COMPLETED, TaskStatus.CANCELLED)",
        ),
        (
            "the cursor passes an unfinished batch",
            "core.dependencies",
            "cursor=reached)",
            "cursor=reached + 1)",
        ),
        (
            "a check that is cut short unblocks",
            "core.dependencies",
            "if cursor + MOST_READS < end:",
            "if False:",
        ),
        (
            "a replay behind the cursor is missed",
            "core.dependencies",
            "(1 if is_strict else 2)",
            "1",
        ),
        (
            "a replayed task does not wait",
            "core.transitions",
            "0 if task.has_dependencies else None",
            "None",
        ),
    ],
    "cascade": [
        (
            "a cascade names the first dependency",
            "core.dependencies",
            "dependency_id=task_id",
            "dependency_id=needs[:36]",
        ),
        (
            "a task that runs in any case is cancelled",
            "core.dependencies",
            'task.on_dependency_failure != "run"',
            "True",
        ),
    ],
    "needed": [
        ("prune ignores marks", "client.prune", "if is_needed else", "if False else"),
        ("a needed unique task is displaced", "client.submit.unique", "gone -= ids", "pass"),
        (
            "a replay does not mark again",
            "client.change.revive",
            "[] if is_dry else [(task.batch_id, others)]",
            "[]",
        ),
        (
            "a submit trusts marks of any age",
            "client.submit.marks",
            "facts.now - self.at > dependencies.MARK_HOLDS_FOR / 2",
            "False",
        ),
        (
            "a mark does not hold before its dependent is stored",
            "ledger.dependencies",
            "return is_recent and (",
            "return False and (",
        ),
    ],
    "wake": [
        (
            "the check of a join is dropped during its pause",
            "worker.wakes",
            "max(now, self._paused_until.get(batch_id, now))",
            "now + 99 * (batch_id in self._paused_until)",
        ),
        (
            "a small join misses a failure during its submit",
            "core.dependencies",
            "len(order) - reached <= SAVED_AFTER",
            "False",
        ),
        (
            "a result wakes nobody",
            "worker.claim.claimed_batch",
            "dependencies.woken(self.batch, batch).items()",
            "()",
        ),
        (
            "an operator's change wakes nobody",
            "ledger.ledger",
            "self.wake(dependencies.woken(old.batch, new), cascade=cascade)",
            "pass",
        ),
        (
            "a submit does not check what has ended before",
            "client.submit.insert",
            "ledger.wake({tasks[0].batch_id: write.marked.failures}, created)",
            "pass",
        ),
        (
            "a check that is cut short is not continued",
            "core.dependencies",
            " or task.cursor == before[task.id] + MOST_READS",
            "",
        ),
    ],
    "recheck": [
        ("an awaited entry is deleted late", "ledger.ledger", "self.store.flush()", "pass"),
        ("a sweep overlooks ended keys", "ledger.blocked", "self._ended_since(since)", "set()"),
        ("a sweep trusts the index after a crash", "sweeper", "self._blocked.forget()", "pass"),
        (
            "a sweep overlooks that an awaited entry is gone",
            "ledger.blocked",
            "set(page).intersection(wanted[place:end])",
            "wanted[place:end]",
        ),
        (
            "sweeps skip waiting tasks",
            "sweeper",
            "return now - found.modified >= RECHECK_EVERY",
            "return False",
        ),
        (
            "a worker without a sweeper does not recheck",
            "worker.run",
            "rechecks=not sweeps",
            "rechecks=False",
        ),
    ],
    "replay": [
        (
            "a replay stops at the first level",
            "client.change.dependents",
            "    while level:",
            "    if level:",
        ),
        (
            "a replay lets a cascade overtake it",
            "client.change.dependents",
            "changed(task) if task.is_waiting else task",
            "task",
        ),
    ],
}

FEATURE_MUTATIONS = tuple(
    Mutation(*fault, breaks=rule, family="features")
    for rule, faults in _BY_RULE.items()
    for fault in faults
)
