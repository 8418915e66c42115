"""Planted faults of limits and dependencies."""

import math
from unittest import mock

from attrs import evolve

from buquet.client.change import replay
from buquet.client.prune import Pruner
from buquet.client.submit import insert, unique
from buquet.client.submit.marks import MarkingResult
from buquet.clock import EPOCH
from buquet.core import dependencies, slots, transitions
from buquet.core.model import TaskStatus, changed
from buquet.core.slots import LimitRecord
from buquet.ledger.dependencies import Dependencies
from buquet.ledger.ledger import Ledger
from buquet.ledger.limit_records import LimitRecords
from buquet.sweeper import choosing
from buquet.sweeper.blocked import BlockedBatches
from buquet.sweeper.sweep import Sweep
from buquet.worker.claim import write
from buquet.worker.claim.chooser import TaskChooser
from buquet.worker.claim.chores import Chores
from buquet.worker.dependency_checks import DependencyChecks
from buquet.worker.scheduler.limits.grant import Grant
from buquet.worker.scheduler.limits.grants import Grants
from buquet.worker.scheduler.scheduler import Scheduler
from tests.simulation.faults.planting import (
    Catalog,
    altered,
    only_once,
    returns,
    skip,
    with_altered,
)

catalog = Catalog("features")
add, wrap = catalog.add, catalog.wrap


def _is_cut_short(old, new):
    return new.cursor == (old.cursor or 0) + dependencies.MAX_READS_PER_CHECK


# --- concurrency


@wrap("concurrency", "the slots of others are not counted", LimitRecord.slots_allowed_for)
def _(slots_allowed_for, record, *rest):
    in_line = tuple(each for each in record.holders if not each.slots)
    return slots_allowed_for(evolve(record, holders=in_line), *rest)


@wrap("concurrency", "a lost race for a slot counts as won", LimitRecords.write)
def _(write, limits, key, old, new):
    write(limits, key, old, new)
    return True


@wrap(
    "concurrency",
    "a new slot is evicted before a heartbeat names it",
    LimitRecords.without_expired_holders,
)
def _(without_expired_holders, limits, key, record, now):
    lapsed = evolve(record, holders=tuple(evolve(each, until=EPOCH) for each in record.holders))
    kept = {each.worker_id for each in without_expired_holders(limits, key, lapsed, now).holders}
    return evolve(record, holders=tuple(each for each in record.holders if each.worker_id in kept))


add(
    "concurrency",
    "a claim starts on a slot from before a lapse",
    Scheduler.has_lost_slots,
    returns(False),
)


@wrap("concurrency", "slots in use are given back", Grants._give_back)
def _(give_back, grants, *rest):
    def keep_none(grant, record, slots, now):
        return grants._write(grant, record, None, now)

    return give_back(altered(grants, "_write", keep_none), *rest)


@wrap(
    "concurrency",
    "the tasks of a batch are taken to have one key",
    TaskChooser.claimable,
)
def _(claimable, choice, batch, now, ending):
    _, limit = claimable(choice, batch, now, ending)
    return [task for task in batch.active if task.is_available_at(now)], limit


add("concurrency", "heartbeats do not renew slots", slots.worker_renews_slots, returns(False))
add("concurrency", "slots are used on after a lapse", Grants.lapse, with_altered("_grants", {}))


# --- rate


@wrap("rate", "the starts of others are ignored", Grants._starts_to_reserve)
def _(block, grants, grant, next_start, *rest):
    return block(grants, grant, -math.inf, *rest)


@wrap("rate", "only the first start of a block is recorded", Grants._write)
def _(write, grants, grant, record, slots, now, starts=()):
    record = evolve(record, last_start=starts[0]) if starts else record
    return write(grants, grant, record, slots, now, starts)


add(
    "rate",
    "a start never lapses",
    Grant.count_stale_starts,
    returns(0),
)


# --- leak


@wrap("leak", "a dead worker keeps its slots", slots.worker_renews_slots)
def _(is_renewed, key, record, now):
    return is_renewed(key, record, EPOCH)


@wrap(
    "leak", "heartbeats renew slots that their worker does not know of", slots.worker_renews_slots
)
def _(is_renewed, key, record, now):
    return is_renewed(key, record and evolve(record, limits=(key,)), now)


@wrap("leak", "a claim that was not made keeps its slot", Scheduler._settle_shared_limit)
def _(settle, scheduler, *rest):
    def end_none(key, count, now, refund):
        scheduler._grants.end(key, 0, now, refund)

    return settle(altered(scheduler, "_grants.end", end_none), *rest)


add(
    "leak",
    "unused slots are kept",
    Grants.release_times,
    with_altered("_write_seconds", math.inf),
)
add(
    "leak",
    "a stopping worker keeps its slots for its grace period",
    Chores.finish,
    with_altered("_context.dispatcher.release_idle_slots", skip),
)


# --- order


@wrap("order", "one ended task counts for its batch", dependencies._have_ended)
def _(have_ended, tasks):
    return any(have_ended([task]) for task in tasks)


@wrap("order", "a cancelled dependency counts as completed", dependencies.has_failed)
def _(has_failed, task):
    return has_failed(task) and not (task and task.outcome is TaskStatus.CANCELLED)


@wrap("order", "the cursor passes an unfinished batch", dependencies.checked)
def _(checked, task, *rest):
    new = checked(task, *rest)
    has_stopped = new is not task and new.is_waiting and not _is_cut_short(task, new)
    return changed(new, cursor=new.cursor + 1) if has_stopped else new


@wrap("order", "a check that is cut short unblocks", dependencies.checked)
def _(checked, task, needs, facts, *rest):
    new = checked(task, needs, facts, *rest)
    return transitions.unblock(task, facts) if _is_cut_short(task, new) else new


@wrap("order", "a replayed task does not wait", transitions.replay)
def _(replay, *arguments, **options):
    return changed(replay(*arguments, **options), cursor=None)


add(
    "order",
    "a replay behind the cursor is missed",
    dependencies._check_rounds_needed,
    returns(1),
)


# --- cascade


@wrap("cascade", "a cascade names the first dependency", transitions.cascade)
def _(cascade, task, facts, **options):
    return cascade(task, facts, **options | {"dependency_id": task.depends_on[0]})


@wrap("cascade", "a task that runs in any case is cancelled", dependencies.checked)
def _(checked, task, *rest):
    strict = changed(task, on_dependency_failure="cancel")
    new = checked(strict, *rest)
    return task if new is strict else changed(new, on_dependency_failure=task.on_dependency_failure)


# --- needed


@wrap("needed", "a replay does not mark again", replay.mark_dependencies_again)
def _(secure, ledger, task, *, is_dry, already_replayed):
    secure(ledger, task, is_dry=True, already_replayed=already_replayed if is_dry else ())


@wrap(
    "needed",
    "a mark does not hold before its dependent is stored",
    Dependencies.mark_prevents_pruning,
)
def _(mark_prevents_pruning, reader, mark, now):
    return mark_prevents_pruning(reader, evolve(mark, at=EPOCH), now)


add(
    "needed",
    "prune ignores marks",
    Pruner._count_kept,
    with_altered("_ledger.dependencies.mark_prevents_pruning", returns(False)),
)
add(
    "needed",
    "a needed unique task is displaced",
    unique._drop_old_tasks,
    with_altered("dependencies.mark_prevents_pruning", returns(False)),
)
add(
    "unique",
    "later runs displace a key's failure",
    unique._last_failure_ids,
    returns(set()),
)
add(
    "needed",
    "a submit trusts marks of any age",
    MarkingResult.require_fresh_marks,
    skip,
)


# --- wake


@wrap(
    "wake",
    "the check of a join is dropped during its pause",
    DependencyChecks.add,
)
def _(add_check, dependency_checks, *rest, **options):
    much_later = dict.fromkeys(
        dependency_checks._paused_until, dependency_checks._ledger.store.clock.monotonic() + 99
    )
    add_check(altered(dependency_checks, "_paused_until", much_later), *rest, **options)


@wrap("wake", "a check that is cut short is not continued", dependencies.batches_to_wake)
def _(woken, old, new):
    with mock.patch.object(dependencies, "MAX_READS_PER_CHECK", math.inf):
        return woken(old, new)


add(
    "wake",
    "a small join misses a failure during its submit",
    dependencies._later_batches_to_check,
    returns(()),
)
add(
    "wake",
    "a result wakes nobody",
    write._apply_commit_result,
    with_altered("dispatcher.dependency_checks.add", skip),
)
add("wake", "an operator's change wakes nobody", Ledger.commit, with_altered("wake", skip))
add(
    "wake",
    "a submit does not check what has ended before",
    insert._store_group,
    with_altered("wake", skip),
)


# --- recheck


@wrap("recheck", "a sweep overlooks that an awaited entry is gone", BlockedBatches._find_in_index)
def _(find, blocked, wanted):
    return find(blocked, wanted) | set(wanted)


@wrap("recheck", "sweeps skip waiting tasks", choosing._is_worth_a_visit)
def _(is_worth_a_visit, state, memory, found, place):
    return is_worth_a_visit(state, memory, found._replace(modified=state.began_at), place)


@wrap(
    "recheck",
    "a worker without a sweeper does not recheck",
    DependencyChecks.__init__,
)
def _(init, *arguments, rechecks):
    init(*arguments, rechecks=False)


add(
    "recheck",
    "an awaited entry is deleted late",
    Ledger._commit,
    with_altered("store.flush", skip),
)
add("recheck", "a sweep overlooks ended keys", BlockedBatches._ended_since, returns(frozenset()))
add(
    "recheck",
    "a sweep trusts the index after a crash",
    Sweep._recover_from_dead_workers,
    with_altered("_memory.blocked.forget", skip),
)


# --- replay


@wrap("replay", "a replay stops at the first level", replay.replay_with_dependents)
def _(replay, change, task_ids):
    first_level = only_once(change.ledger.dependencies.on, then=())
    ledger = altered(change.ledger, "dependencies.on", first_level)
    return replay(evolve(change, ledger=ledger), task_ids)


@wrap("replay", "a replay lets a cascade overtake it", (replay, "changed"))
def _(_copy, task):
    """Only a copy of a task is written, and so defeats a check that is about to cancel it."""
    return task
