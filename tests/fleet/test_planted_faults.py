"""Faults that direct tests must notice: those of cost and order, and those that few seeds find."""

import inspect
import math
from unittest import mock

import pytest
from attrs import evolve

from buquet.clock import EPOCH
from buquet.core import index, keys
from buquet.worker.scheduler.backlog import ready_queue
from tests.fleet import (
    test_backlog_work,
    test_cost,
    test_doorbell,
    test_expiry,
    test_finding,
    test_missing_rings,
    test_order,
    test_overload,
    test_shared_limits,
    test_slow_writes,
    test_store_capacity,
    test_store_outages,
    test_tenants,
    test_urgent,
    test_waiting,
)
from tests.simulation.faults.planting import Fault, altered, returns, skip, with_altered
from tests.worker.scheduler.backlog import test_round_robin
from tests.worker.scheduler.choosing import test_order as test_scheduler_order
from tests.worker.scheduler.finding import test_scans

ROSTER = "worker.scheduler.roster"
QUEUE = "worker.scheduler.backlog.ready_queue"
TABLE = "worker.scheduler.backlog.table.Table"
SCANS = "worker.scheduler.finding.scans.Scans"
QUOTA = "worker.scheduler.choosing.old_task_quota"
ROUND_ROBIN = "worker.scheduler.backlog.round_robin"
LANE = "worker.scheduler.backlog.lanes.Lane"
RULES = "worker.scheduler.limits.rules.Rules"
RINGS = "worker.scheduler.finding.rings"
ORDER = "worker.scheduler.choosing.order"
CONGESTION = "worker.scheduler.congestion.Congestion"
READS = "worker.scheduler.choosing.reads.Reads"
RESERVATIONS = "worker.scheduler.choosing.reservations.Reservations"

# The fixtures of the tests below.
app = test_store_capacity.app
slow_fleet = test_overload.slow_fleet
kept_as_placed = test_backlog_work.kept_as_placed
limited = test_shared_limits.limited
limited_in_a_small_table = test_waiting.limited
quiet = test_doorbell.quiet
small_table = test_order.small_table
fleet_on_aws = test_store_outages.fleet
RENAMED = {
    (test_waiting.__name__, "limited"): "limited_in_a_small_table",
    (test_store_outages.__name__, "fleet"): "fleet_on_aws",
}


def _without_hidden_tasks(assess_deadline_risk, queue, backlog, *rest):
    known = [each._replace(tasks=min(each.tasks, each.entry.count)) for each in backlog]
    assess_deadline_risk(queue, known, *rest)


def _whatever_the_deadline(remove_reorderable, queue, now):
    with mock.patch.object(ready_queue, "DEADLINE_RISK_MARGIN_SECONDS", -math.inf):
        remove_reorderable(altered(queue, "_latest_deadline_at_risk", {}), now)


def _from_the_present(begin_refill, table, now):
    lanes, _, until = begin_refill(table, now)
    return lanes, (now, "z"), until


def _as_already_held(read, context, candidate, *rest, **options):
    if held := context.batches.get(candidate.entry.batch_id):
        candidate = candidate._replace(entry=index.entry_of(held.batch))
    return read(context, candidate, *rest, **options)


def _beyond_older_keys(seek, after, since, until):
    found, entry = seek(after, since, until), keys.parse_entry(after)
    leaves_shard = found and entry and entry.micros is not None and entry.position > until
    return f"{found[:-1]}g" if leaves_shard else found


def _for_ever(apply_claim_hints, table, hints, now, until):
    apply_claim_hints(table, hints, now, math.inf)


def _twice_as_often(wait_for_slot, grants, *rest):
    return wait_for_slot(altered(grants, "_poll_max", grants._poll_max / 2), *rest)


def _with_peers_taken_for(**fields):
    def watches(real, own, task_type, others):
        return real(own, task_type, [evolve(each, **fields) for each in others])

    return watches


def noticed(name, target, replacement, test, **case):
    """Pair a fault with the test that must fail, and some parameters to tell which of its cases."""
    return pytest.param(Fault(name, target, replacement), test, case, id=name)


FAULTS = [
    noticed(
        "tasks that are about to expire go first",
        f"{TABLE}.demote",
        skip,
        test_overload.test_ttl_keeps_throughput,
    ),
    noticed(
        "a batch stays demoted for the whole overload",
        "worker.scheduler.scheduler.MAX_DEMOTION_SECONDS",
        math.inf,
        test_overload.test_task_without_a_deadline_runs_although_its_batch_was_demoted,
        sweep_interval=None,
    ),
    noticed(
        "expiry does not make way on an overloaded store",
        f"{CONGESTION}.note_claim",
        skip,
        test_store_capacity.test_tasks_start_again_within_a_minute_of_a_spike,
    ),
    noticed(
        "expiry stays slow after the store has recovered",
        f"{CONGESTION}._adjust_window",
        skip,
        test_store_capacity.test_expiry_is_prompt_again_when_the_store_has_recovered,
    ),
    noticed(
        "a busy CPU is taken for a slow store",
        "worker.claim.latency._measure_cpu_wait",
        returns(0),
        test_store_capacity.test_cpu_bound_handlers_neither_limit_expiry_nor_cause_a_warning,
    ),
    noticed(
        "all workers poll in the same turn",
        f"{ROSTER}.FleetPosition.next_turn_to_poll",
        with_altered("rank", 0),
        test_cost.test_steady_traffic_costs_the_same_for_any_fleet,
        workers=4,
        rate=5,
    ),
    noticed(
        "each worker owns every batch",
        f"{ROSTER}.FleetPosition.owns",
        returns(True),
        test_cost.test_workers_divide_a_backlog,
    ),
    noticed(
        "claims give no hints",
        f"{TABLE}.claim_hints",
        returns(""),
        test_cost.test_steady_traffic_costs_the_same_for_any_fleet,
        workers=16,
        takes=8,
    ),
    noticed(
        "every worker wakes for a delayed task",
        f"{SCANS}._parse",
        with_altered("_is_remote", False),
        test_cost.test_not_everybody_wakes_for_a_delayed_task,
    ),
    noticed(
        "priorities are ignored",
        f"{QUEUE}.HeapItem",
        lambda place, priority, *rest: place(0, *rest),
        test_order.test_a_worker_watches_while_all_its_threads_are_busy,
    ),
    noticed(
        "tasks at risk take every start",
        f"{QUOTA}.URGENT_PER_OLD",
        300,
        test_order.test_tasks_at_risk_run_by_deadline_and_leave_every_fourth_start,
    ),
    noticed(
        "only starts are shared",
        f"{QUOTA}.OldTaskQuota.shares_threads",
        returns(False),
        test_urgent.test_deadlines_beside_a_backlog,
        takes=60,
    ),
    noticed(
        "threads are shared under one limit",
        f"{QUOTA}.OldTaskQuota.shares_threads",
        returns(True),
        test_urgent.test_under_a_limit_they_keep_every_fourth_start_beside_long_tasks,
    ),
    noticed(
        "old tasks are owed no time",
        f"{QUOTA}.OldTaskQuota.count_time",
        returns(None),
        test_urgent.test_old_tasks_keep_a_quarter_of_the_threads,
    ),
    noticed(
        "long old tasks use up the quarter of short ones",
        f"{RULES}.far_outlasts",
        returns(False),
        test_urgent.test_short_ones_start_although_long_ones_hold_the_quarter,
    ),
    noticed(
        "brief old tasks never catch up",
        f"{QUOTA}.OldTaskQuota._thread_quota",
        with_altered("_owes_time", False),
        test_urgent.test_old_tasks_keep_a_quarter_of_the_threads,
        batch=50,
    ),
    noticed(
        "a backlog that runs by deadline counts as urgent",
        f"{QUEUE}._is_same_backlog",
        returns(False),
        test_urgent.test_a_backlog_that_runs_by_deadline_is_owed_no_further_thread,
    ),
    noticed(
        "an old batch takes every free thread",
        f"{RESERVATIONS}._leave_threads_to_urgent",
        lambda _original, scheduler, chosen, *_: chosen,
        test_urgent.test_the_turn_of_an_old_batch_takes_only_its_quarter,
    ),
    noticed(
        "a new deadline is assessed only by a poll",
        f"{QUEUE}.ReadyQueue.assess_arrival",
        returns(None),
        test_urgent.test_a_new_deadline_is_at_risk_at_once_though_no_task_has_ended_yet,
    ),
    noticed(
        "running tasks tell nothing of durations",
        f"{RULES}.measure_running_tasks",
        returns(None),
        test_urgent.test_a_new_deadline_is_at_risk_at_once_though_no_task_has_ended_yet,
    ),
    noticed(
        "a new deadline passes earlier ones",
        f"{QUEUE}.ReadyQueue._note_if_safe",
        returns(None),
        test_urgent.test_a_new_deadline_passes_no_earlier_one,
    ),
    noticed(
        "a busy worker does not peek under a cover",
        f"{RINGS}.Rings.covered_until",
        returns(0.0),
        test_urgent.test_a_higher_priority_starts_within_a_second_at_little_cost,
    ),
    noticed(
        "tasks beyond a cut put no deadline at risk",
        f"{QUEUE}.ReadyQueue.assess_deadline_risk",
        _without_hidden_tasks,
        test_order.test_what_is_urgent_takes_the_next_free_thread,
    ),
    noticed(
        "batches that were left behind stay behind",
        f"{QUEUE}.ReadyQueue._ownership_tier",
        with_altered("_reached_due_times", [{}]),
        test_order.test_a_rare_type_in_the_share_of_a_stuck_worker_is_not_left_behind,
    ),
    noticed(
        "a batch keeps its place as its deadline nears",
        f"{QUEUE}.ReadyQueue.remove_reorderable",
        _whatever_the_deadline,
        test_backlog_work.test_kept_places_are_right_as_deadlines_near_and_a_peer_is_stuck,
    ),
    noticed(
        "a batch keeps its place when it is overtaken",
        f"{QUEUE}.ReadyQueue.remove_reorderable",
        with_altered("_reached_due_times", [{}]),
        test_backlog_work.test_kept_places_are_right_as_deadlines_near_and_a_peer_is_stuck,
    ),
    noticed(
        "an import's cut hides other tenants",
        f"{LANE}.hides",
        lambda _, lane, candidate: candidate.entry.position >= lane.cut,
        test_tenants.test_a_tenant_passes_an_import_that_fills_the_table,
    ),
    noticed(
        "a tenant that runs low waits for the refill of its lane",
        f"{TABLE}._plan_refill_by_tenant",
        skip,
        test_tenants.test_short_tasks_keep_three_of_eight_threads_beside_long_ones,
    ),
    noticed(
        "tenants take turns whatever their claims",
        f"{ROUND_ROBIN}._Place",
        lambda place, priority, _claims, *rest: place(priority, 0, *rest),
        test_tenants.test_short_tasks_keep_three_of_eight_threads_beside_long_ones,
    ),
    noticed(
        "claims count against a tenant whatever their kind",
        f"{ROUND_ROBIN}._Standing.claims_against",
        lambda _, standing, _kind: standing.claims,
        test_tenants.test_long_tasks_do_not_starve_the_mails_of_their_tenant,
    ),
    noticed(
        "a lone claim is waived for any number of tenants",
        f"{ROUND_ROBIN}.RoundRobin._waive_lone_claim",
        lambda waive, round_robin, place: waive(
            altered(round_robin, "_tenants_with_several_claims", 0), place
        ),
        test_round_robin.test_only_one_tenant_gets_a_second_thread_before_another_has_one,
    ),
    noticed(
        "thread time does not count",
        f"{ROUND_ROBIN}.RoundRobin.charge_attempt",
        skip,
        test_round_robin.test_tenants_get_equal_time,
    ),
    noticed(
        "a slow task among quick ones costs all its time",
        f"{RESERVATIONS}._max_cost",
        returns(math.inf),
        test_tenants.test_mails_go_on_after_a_slow_task_among_quick_tenants,
    ),
    noticed(
        "a turn costs nothing",
        f"{ROUND_ROBIN}.RoundRobin.charge_turn",
        skip,
        test_round_robin.test_tasks_that_take_no_time_still_take_turns,
    ),
    noticed(
        "debts have no bound",
        f"{ROUND_ROBIN}.MAX_LAG_SECONDS",
        math.inf,
        test_round_robin.test_a_tenant_owes_half_a_minute_at_most,
    ),
    noticed(
        "starts of a rate go by thread time",
        f"{RULES}.rate_spacing",
        returns(0),
        test_round_robin.test_under_a_spent_rate_tenants_get_equal_starts,
    ),
    noticed(
        "new tenants always go first",
        f"{ROUND_ROBIN}.MAX_NEW_TENANTS_IN_A_ROW",
        10_000,
        test_tenants.test_an_endless_stream_of_new_tenants_starves_no_import,
    ),
    noticed(
        "new tenants always go last",
        f"{ROUND_ROBIN}.MAX_NEW_TENANTS_IN_A_ROW",
        0,
        test_tenants.test_a_tenant_passes_an_import_that_fills_the_table,
    ),
    noticed(
        "a batch takes all free threads",
        f"{ROUND_ROBIN}.RoundRobin.count_with",
        returns(1),
        test_tenants.test_a_batch_leaves_free_threads_to_other_tenants,
    ),
    noticed(
        "tenants are remembered for ever",
        f"{ROUND_ROBIN}.RoundRobin.keep_only",
        skip,
        test_tenants.test_a_worker_forgets_the_tenants_that_it_has_served,
    ),
    noticed(
        "a refill does not begin at the cut",
        f"{TABLE}.begin_refill",
        _from_the_present,
        test_order.test_a_backlog_runs_oldest_first,
        apart=0.3,
    ),
    noticed(
        "lower priorities do not wait for a refill",
        f"{ORDER}.Order._is_refill_worth_waiting_for",
        returns(False),
        test_order.test_lower_priorities_wait_while_more_of_a_higher_one_is_listed,
    ),
    noticed(
        "a long backlog is never reviewed",
        f"{SCANS}.due_at",
        with_altered("has_long_backlog", False),
        test_finding.test_a_slow_submit_is_found_beside_a_backlog_of_others,
    ),
    noticed(
        "slots are taken over right after an outage",
        "ledger.limit_records.LimitRecords.without_expired_holders",
        with_altered("_workers.extension_end", returns(EPOCH)),
        test_store_outages.test_a_shared_slot_outlasts_an_outage,
    ),
    noticed(
        "a slot is confirmed by a read alone",
        "worker.claim.shared_limits.SharedLimits.confirm_slots",
        with_altered("_ledger.limits.write", returns(True)),
        test_store_outages.test_a_peer_that_saw_the_lapse_cannot_take_a_confirmed_slot,
    ),
    noticed(
        "a worker whose lease was extended counts as recovered",
        "sweeper.Sweeper._has_kept_its_tasks",
        returns(False),
        test_store_outages.test_a_sweep_returns_to_a_parked_batch_whose_lease_it_has_extended,
    ),
    noticed(
        "scans run in the poll loop",
        "worker.run.threads.Threads.start_scan",
        lambda _original, threads, scan: scan(),
        test_finding.test_recent_tasks_run_whatever_becomes_of_the_look_back,
        seconds=25,
    ),
    noticed(
        "a batch that is held is not read again for a new entry",
        "worker.claim.read._read_claimable_batch",
        _as_already_held,
        test_finding.test_a_replay_in_a_batch_that_the_worker_holds,
    ),
    noticed(
        "a seek skips the keys of older formats",
        "core.keys.next_list_after_key",
        _beyond_older_keys,
        test_scans.test_seeking_misses_no_entry_of_either_format,
    ),
    noticed(
        "a hint is believed for ever",
        f"{TABLE}.apply_claim_hints",
        _for_ever,
        test_finding.test_a_wrong_hint_delays_a_task_by_half_a_lease_at_most,
    ),
    noticed(
        "reads of closed keys never yield",
        f"{ORDER}.OTHER_KINDS_FIRST_SECONDS",
        0,
        test_waiting.test_a_new_worker_runs_other_tasks_while_it_reads_closed_keys,
    ),
    noticed(
        "full keys are read twice as often",
        "worker.scheduler.limits.grants.Grants._wait_for_slot",
        _twice_as_often,
        test_waiting.test_many_full_keys_are_read_at_a_bounded_pace_until_they_are_free,
    ),
    noticed(
        "the limit key of an entry is forgotten at a cut",
        f"{TABLE}._cut",
        lambda cut, table, *rest: cut(altered(table, "limits_of_cut_entries", {}), *rest),
        test_waiting.test_spent_rates_hold_up_nothing_are_not_read_and_lose_no_turn,
        has_labels=False,
    ),
    noticed(
        "all batches of a slow key are needed at once",
        f"{TABLE}._trim_waiting",
        with_altered("_rules.occupied_seconds", returns(ready_queue.OccupiedSeconds(0, 0))),
        test_waiting.test_the_backlog_of_one_slow_key_is_not_listed_for_each_start,
    ),
    noticed(
        "an idle worker does not rely on the doorbell",
        f"{RINGS}.Rings.covered_until",
        returns(math.inf),
        test_doorbell.test_an_idle_month,
        workers=4,
    ),
    noticed(
        "no poll after a cover's end",
        f"{RINGS}.Rings.covered_until",
        returns(0.0),
        test_doorbell.test_a_covered_task_starts_when_the_cover_ends,
    ),
    noticed(
        "no ring covers later entries",
        "core.doorbell.MAX_COVER_SECONDS",
        0,
        test_doorbell.test_rings_cost_a_busy_queue_next_to_nothing,
    ),
    noticed(
        "each ring on a busy queue makes all workers poll",
        f"{RINGS}.RINGING_UNTIL_BUSY_SECONDS",
        math.inf,
        test_doorbell.test_steady_traffic_of_producers_that_do_not_ring_or_cannot_read,
        workers=4,
        producer={"denied": ["get"]},
    ),
    noticed(
        "a denied ring is repeated",
        "ledger.doorbell.PAUSE_AFTER_REFUSAL_SECONDS",
        0,
        test_doorbell.test_steady_traffic_of_producers_that_do_not_ring_or_cannot_read,
        producer={"denied": ["get", "put"], "producers": 16},
    ),
    noticed(
        "workers of other types are relied on",
        f"{ROSTER}._watches",
        _with_peers_taken_for(task_types=("a", "b", "c", "rare")),
        test_missing_rings.test_so_do_the_workers_of_each_type,
        task_type="rare",
    ),
    noticed(
        "workers of older releases are relied on",
        f"{ROSTER}._watches",
        _with_peers_taken_for(poll_max=5),
        test_missing_rings.test_nobody_relies_on_peers_that_keep_other_times,
    ),
    noticed(
        "an idle worker never notices that peers have left",
        f"{ROSTER}.IDLE_ROSTER_REFRESH_SECONDS",
        3600,
        test_missing_rings.test_the_watches_of_workers_that_have_left_are_taken_over,
    ),
    noticed(
        "a task without a ring is not followed up",
        "worker.scheduler.finding.pace.FOLLOW_UP_POLL_FACTOR",
        -1,
        test_missing_rings.test_steady_traffic_without_rings_is_prompt_and_cheap,
    ),
    noticed(
        "all workers expire a batch at the same time",
        f"{ROSTER}.Roster.expiry_rank",
        returns(0),
        test_expiry.test_many_that_expire_together_delay_no_start_and_are_written_once,
    ),
    noticed(
        "the deadlines of entries that are gone are kept",
        "worker.scheduler.finding.deadlines.Deadlines.remove_unlisted",
        returns(None),
        test_expiry.test_the_deadline_of_a_task_that_has_ended_costs_no_read,
    ),
    noticed(
        "a handler has no shared limit",
        "handlers.handler.Handler.limit",
        returns(None),
        test_shared_limits.test_limits_work_on_a_store_that_takes_a_second,
    ),
    noticed(
        "a batch that has lost a race is passed",
        f"{RESERVATIONS}.settle",
        with_altered("_order.make_lower_priorities_wait", skip),
        test_scheduler_order.test_a_lower_priority_waits_a_moment_for_a_claim_that_has_lost_a_race,
    ),
    noticed(
        "a batch that another thread is writing is passed",
        f"{READS}.end",
        with_altered("_order.make_lower_priorities_wait", skip),
        test_scheduler_order.test_a_lower_priority_waits_for_a_batch_that_another_thread_is_writing,
    ),
    noticed(
        "a batch that is being read is passed under its limit",
        f"{ORDER}.Order.wait_for_rivals_being_read",
        with_altered("make_lower_priorities_wait", skip),
        test_scheduler_order.test_a_lower_priority_leaves_the_slot_to_a_batch_that_is_being_read,
    ),
    noticed(
        "a delayed task is left to a peer that has not heard of it",
        f"{RINGS}.Rings.is_silent_since",
        returns(False),
        test_doorbell.test_the_worker_on_watch_rings_for_a_delayed_task_that_it_leaves_to_a_peer,
    ),
    noticed(
        "the heartbeat's last result gets no hook",
        "worker.run.stopping.Stopper._finish_late_hooks",
        skip,
        test_slow_writes.test_a_result_that_the_heartbeat_writes_during_a_stop_gets_its_hook,
    ),
    noticed(
        "an unknown claim is left to the expiry thread",
        "worker.claim.read._leaves_expiry",
        with_altered("batches.failed_writes", ()),
        test_slow_writes.test_a_task_expires_whose_claim_stays_unclear_until_its_deadline,
    ),
]


@pytest.fixture
def store(memory_store):
    return memory_store


@pytest.mark.long
@pytest.mark.timeout(600)  # a fault may make sixteen workers fight over each batch
@pytest.mark.parametrize(("fault", "test", "case"), FAULTS)
def test_a_planted_fault_is_found(request, fault, test, case):
    arguments = _parameters(test, case)
    for mark in _marks(test, "usefixtures"):
        for name in mark.args:
            request.getfixturevalue(name)
    for name in inspect.signature(test).parameters:
        if name not in arguments:
            arguments[name] = request.getfixturevalue(RENAMED.get((test.__module__, name), name))

    with fault.planted(), pytest.raises(AssertionError) as failure:
        test(**arguments)

    # An assertion within buquet would fail any test, whatever it checks.
    assert (
        failure.traceback[-1]
        .frame.f_globals["__name__"]
        .startswith(("tests.fleet.", test.__module__))
    )


def test_every_fault_can_be_planted_and_has_a_test():
    for fault, test, case in (each.values for each in FAULTS):
        with fault.planted():
            assert _parameters(test, case).items() >= case.items()


def _parameters(test, wanted):
    """Return the first case of a test that has the wanted values: it passes without a fault."""
    found = {}
    for mark in _marks(test, "parametrize"):
        names, rows = mark.args
        for row in rows:
            values = getattr(row, "values", [row] if isinstance(names, str) else row)
            case = dict(zip([names] if isinstance(names, str) else names, values, strict=True))
            if all(wanted.get(name, value) == value for name, value in case.items()):
                found |= case
                break
    return found


def _marks(test, name):
    return [mark for mark in getattr(test, "pytestmark", ()) if mark.name == name]
