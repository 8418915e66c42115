"""Switches each mechanism of the scheduler off in a simulated fleet, to show what it is for.

docs/internals/scheduler.md ends with the figures. To add a mechanism, add a row to `MECHANISMS`,
and if no workload suits it, a function to `mechanisms_workloads.py` or `mechanisms_crashes.py`.
"""

import inspect
import math
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from typing import Any

from attrs import evolve, frozen

from buquet import __version__
from buquet.core import index
from buquet.worker import messages
from buquet.worker.messages import Announcement
from buquet.worker.run import crashes as run_crashes
from buquet.worker.run.poller import Poller
from buquet.worker.scheduler import crashes as scheduler_crashes
from buquet.worker.scheduler.backlog import refills, table
from buquet.worker.scheduler.backlog.lanes import WAITING, LaneKey
from buquet.worker.scheduler.backlog.ready_queue import ReadyQueue
from buquet.worker.scheduler.backlog.round_robin import RoundRobin
from buquet.worker.scheduler.backlog.table import Table, TableRow
from buquet.worker.scheduler.choosing import groups, order
from buquet.worker.scheduler.choosing.old_task_quota import OldTaskQuota
from buquet.worker.scheduler.choosing.order import Order
from buquet.worker.scheduler.choosing.read_ahead import ReadAhead
from buquet.worker.scheduler.crashes import CrashWaits, HeadStart, Suspects
from buquet.worker.scheduler.estimates import Estimates
from buquet.worker.scheduler.finding import remote_pace, scans
from buquet.worker.scheduler.finding.deadlines import Deadlines
from buquet.worker.scheduler.finding.overdue import Overdue
from buquet.worker.scheduler.finding.pace import Pace, PollTimes
from buquet.worker.scheduler.finding.remote_pace import RemotePace
from buquet.worker.scheduler.finding.scans import Scans
from buquet.worker.scheduler.limits import grants
from buquet.worker.scheduler.limits.rules import Rules
from buquet.worker.scheduler.remote import claim_bounds
from buquet.worker.scheduler.remote.claim_bounds import ClaimBounds
from buquet.worker.scheduler.remote.congestion import Congestion
from buquet.worker.scheduler.remote.hints import ClaimHints
from buquet.worker.scheduler.roster import FleetPosition, Roster
from buquet.worker.scheduler.scheduler import Scheduler
from scripts.bench import mechanisms_crashes as crashes
from scripts.bench import mechanisms_workloads as workloads
from scripts.bench.figures import Beside, Figure
from scripts.bench.mechanisms_workloads import Result, Workload
from scripts.bench.settings import Settings
from tests.fleet.fleet import new_fleet
from tests.simulation.faults.planting import Fault, Target, altered, returns, skip, with_altered

MAX_SEEDS = 3
"""A seed determines a simulated run, so each run has another. More would take many minutes."""


@frozen
class Mechanism:
    """A part of the scheduler, how to switch it off, and a workload in which that shows."""

    name: str
    workload: Workload
    patches: Mapping[Target, Any]
    """Replacements by their targets, as for a planted `Fault`: the new value of a
    constant, or a function that is called with the original and then the arguments."""
    profile: str | None = None
    """The latencies of the store, if the workload needs the real `S3Store` or a database."""

    def run(self, settings: Settings, seed: int, *, is_on: bool) -> list[Result]:
        """Run the workload, with the mechanism or without it."""
        with ExitStack() as stack:
            if not is_on:
                for target, replacement in self.patches.items():
                    stack.enter_context(Fault(self.name, target, replacement).planted())
            fleet = stack.enter_context(new_fleet(seed, self.profile))
            return self.workload(fleet, settings)


def _ignore_contention(ownership_tier: Any, queue: Any, batch: Any, now: float) -> Any:
    return ownership_tier(queue, batch._replace(contended_until=0.0), now)


def _keep_waiting_batches_in_their_lanes(classify: Any, table: Any, batch: Any, now: float) -> Any:
    row = classify(table, batch, now)
    if row and row.lane is WAITING:
        return TableRow(batch, LaneKey(batch.entry.priority, kind=batch.kind), row.ready_at)
    return row


def _by_tier_and_age(_order: Any, _round_robin: Any, item: Any) -> tuple[float, float]:
    return item.rank, item.age


def _begin_without_hold(begin: Any, suspects: Any, task: Any) -> None:
    begin(suspects, task)
    suspects.holds_others_until = -math.inf


def _begin_as_if_not_last_attempt(begin: Any, suspects: Any, task: Any) -> None:
    begin(suspects, evolve(task, max_retries=100))


def _room_as_for_a_large_batch(
    room: Any, bounds: Any, deadline: float, task_count: int, ending: Any = ()
) -> Any:
    return room(bounds, deadline, max(task_count, 2), ending)


MECHANISMS = (
    # --- finding work
    Mechanism(
        "turns",
        workloads.steady_traffic,
        # Each worker polls as if it were alone.
        {FleetPosition.next_turn_to_poll: with_altered("size", 1)},
    ),
    Mechanism(
        "growing pauses",
        workloads.traffic_of_another_type,
        {RemotePace._pause_since_claim: returns(0)},
    ),
    Mechanism(
        "the doorbell",
        workloads.quiet_queue,
        {Poller._read_doorbell: with_altered("_reads_doorbell", False)},
    ),
    Mechanism(
        "notifications",
        workloads.traffic_on_postgres,
        {Scheduler.entries_announced: returns(Announcement())},
        profile="postgres",
    ),
    Mechanism(
        "watches",
        workloads.idle_fleet,
        # Each worker polls once per `poll_max`.
        {Roster.next_watch: lambda _, _roster, at, poll_max: at + poll_max},
    ),
    Mechanism(
        "rings for peers",
        workloads.one_free_worker,
        {Scheduler._leaves_tasks_to_peers: returns(False)},
    ),
    Mechanism(
        "follow-up polls",
        workloads.traffic_without_rings,
        {(remote_pace, "FOLLOW_UP_POLL_FACTOR"): -1},
    ),
    Mechanism(
        "peeks",
        workloads.priority_behind_a_backlog,
        {Pace._with_peeks: lambda _, _pace, poll_at: PollTimes(poll_at)},
    ),
    Mechanism(
        "the watermark",
        workloads.old_backlog_of_others,
        # The watermark lies a year back.
        {(scans, "index"): altered(index, "MAX_ENTRY_BACKDATE_MINUTES", 365 * 24 * 60)},
    ),
    Mechanism(
        "short polls",
        workloads.new_backlog_of_others,
        {Scans.has_long_backlog: returns(False)},
    ),
    Mechanism(
        "reviews",
        workloads.slow_submit,
        {Scans.due_at: with_altered("has_long_backlog", False)},
    ),
    # --- dividing the work
    Mechanism(
        "shares",
        workloads.shared_backlog,
        {FleetPosition.owns: returns(True)},
    ),
    Mechanism(
        "shares of delayed tasks",
        workloads.delayed_tasks,
        {Scans._is_for_peer: with_altered("_is_remote", False)},
    ),
    Mechanism(
        "avoiding contended batches",
        workloads.shared_batches,
        {ReadyQueue._ownership_tier: _ignore_contention},
    ),
    Mechanism(
        "overtaking",
        workloads.stuck_peer,
        {ReadyQueue.note_listing: skip},
    ),
    Mechanism(
        "claim hints",
        workloads.long_tasks,
        {ClaimHints.encode: returns("")},
    ),
    Mechanism(
        "early refills",
        workloads.parts_of_a_join,
        {(refills, "MAX_PEERS_BATCHES_WITHOUT_REFILL"): 10**9},
    ),
    # --- the order
    Mechanism(
        "deadlines at risk",
        workloads.codes_beside_videos,
        {ReadyQueue._is_at_risk: returns(False)},
    ),
    Mechanism(
        "the quota of old tasks",
        workloads.flood_of_deadlines,
        {OldTaskQuota.may_jump: returns(True)},
    ),
    Mechanism(
        "the guard for priorities",
        workloads.batch_above_long_tasks,
        {Order.make_lower_priorities_wait: skip},
    ),
    Mechanism(
        "the round robin",
        workloads.customers_beside_an_import,
        {Rules.tenant_of: returns("")},
    ),
    Mechanism(
        "thread time",
        workloads.mails_beside_slow_imports,
        {RoundRobin.charge_attempt: skip},
    ),
    Mechanism(
        "no prefetch for slow tenants",
        workloads.one_tenant_hangs,
        {RoundRobin.note_duration: skip},
    ),
    Mechanism(
        "shares of new tenants",
        workloads.many_tenants_at_once,
        {RoundRobin._order_among_new_tenants: _by_tier_and_age},
    ),
    Mechanism(
        "prefetch",
        workloads.batches_of_short_tasks,
        {Estimates.prefetch_count: returns(0)},
    ),
    Mechanism(
        "groups on SQLite",
        workloads.backlog_of_single_tasks,
        {(groups, "MAX_BATCHES_PER_CLAIM"): 1},
        profile="sqlite",
    ),
    Mechanism(
        "groups on PostgreSQL",
        workloads.backlog_of_single_tasks,
        {(groups, "MAX_BATCHES_PER_CLAIM"): 1},
        profile="postgres-far",
    ),
    Mechanism(
        "read-ahead",
        workloads.backlog_with_near_deadlines,
        {ReadAhead.begin: returns([])},
        profile="postgres-far",
    ),
    # --- memory
    Mechanism(
        "lanes",
        workloads.priority_beyond_the_table,
        # The table keeps the oldest entries, whatever their priority.
        {(table, "LaneKey"): returns(LaneKey(0))},
    ),
    Mechanism(
        "the waiting lane",
        workloads.free_key_behind_spent_rates,
        {Table._classify: _keep_waiting_batches_in_their_lanes},
    ),
    # --- expiry
    Mechanism(
        "tracked deadlines",
        workloads.deadlines_on_a_busy_worker,
        {Deadlines.add: skip},
    ),
    Mechanism(
        "the line for expiry",
        workloads.deadlines_in_a_fleet,
        {Roster.expiry_rank: returns(0)},
    ),
    Mechanism(
        "leaving out an overdue backlog",
        workloads.deadlines_after_a_weekend,
        {Overdue.detect: returns(False)},
    ),
    # --- overload
    Mechanism(
        "the claim margin",
        workloads.overloaded_worker,
        {ReadyQueue.demote: skip},
        profile="aws-slow",
    ),
    Mechanism(
        "the congestion window",
        workloads.spike_on_a_small_server,
        {Congestion.note_claim: skip},
        profile="aws",
    ),
    # --- shared limits
    Mechanism(
        "idle slots",
        workloads.traffic_under_a_limit,
        {(grants, "REMOTE_IDLE_SLOT_SECONDS"): 0},
    ),
    Mechanism(
        "other kinds first",
        workloads.other_type_behind_spent_rates,
        {(order, "OTHER_KINDS_FIRST_SECONDS"): 0},
    ),
    # --- claim bounds
    Mechanism(
        "the bound on urgent claims",
        crashes.exposed_deadlines,
        {(claim_bounds, "URGENT_WITHIN_LEASES"): 0},
        profile="postgres-far",
    ),
    Mechanism(
        "the bound on started tasks",
        crashes.exposed_results,
        {ClaimBounds.allows_start: returns(True)},
        profile="postgres-far",
    ),
    Mechanism(
        "the bound on claimed tasks",
        crashes.exposed_claims,
        {ClaimBounds.room: _room_as_for_a_large_batch},
        profile="postgres-far",
    ),
    # --- crashes
    Mechanism(
        "recovered tasks first",
        crashes.crash_in_a_backlog,
        {messages.recovered_among: returns([])},
    ),
    Mechanism(
        "the wait for retries",
        crashes.crash_in_a_backlog,
        {(run_crashes, "MAX_RETRY_WAIT_SECONDS"): 0},
    ),
    Mechanism(
        "one suspect at a time",
        crashes.exports_beside_a_culprit,
        {Suspects.seconds_to_wait: returns(0)},
    ),
    Mechanism(
        "the hold after a suspect's start",
        crashes.traffic_beside_quick_culprits,
        {Suspects.begin: _begin_without_hold},
    ),
    Mechanism(
        "the pause between suspects",
        crashes.row_of_suspects,
        {Suspects.end: with_altered("_load.monotonic", 0)},
    ),
    Mechanism(
        "the wait for once-crashed tasks",
        crashes.suspect_beside_a_new_culprit,
        {(scheduler_crashes, "ONE_CRASH_RECHECK_SECONDS"): 0},
    ),
    Mechanism(
        "the head start",
        crashes.traffic_between_crashes,
        {(scheduler_crashes, "HEAD_START_SECONDS"): 0},
    ),
    Mechanism(
        "renewing the head start",
        crashes.slow_tasks_between_bursts,
        {HeadStart.deadline_task_ran: skip},
    ),
    Mechanism(
        "a burst's hold on once-crashed tasks",
        crashes.quick_tasks_between_bursts,
        {CrashWaits.hold_recovered_tasks: skip},
    ),
    Mechanism(
        "room before a last attempt",
        crashes.task_that_needs_all_memory,
        {(scheduler_crashes, "LONG_TASK_SECONDS"): 0},
    ),
    Mechanism(
        "room during a last attempt",
        crashes.task_that_needs_all_memory,
        {Suspects.begin: _begin_as_if_not_last_attempt},
    ),
    Mechanism(
        "running alone after four crashes",
        crashes.culprit_during_a_fifth_attempt,
        {(scheduler_crashes, "must_run_alone"): returns(False)},
    ),
)


def measure(settings: Settings) -> Iterator[Figure]:
    """Run the workload of each mechanism with it and without it, on the same seeds."""
    seeds = range(1, min(settings.runs, MAX_SEEDS) + 1)
    for mechanism in MECHANISMS:
        runs_with = [mechanism.run(settings, seed, is_on=True) for seed in seeds]
        runs_without = [mechanism.run(settings, seed, is_on=False) for seed in seeds]
        for position, result in enumerate(runs_with[0]):
            without = Beside(
                who="buquet",
                version=__version__,
                how=f"without {mechanism.name}",
                unit=result.unit,
                runs=tuple(results[position].value for results in runs_without),
            )
            yield Figure(
                what=f"{mechanism.name}: {result.what}",
                unit=result.unit,
                runs=tuple(results[position].value for results in runs_with),
                beside=(without,),
                note=inspect.getdoc(mechanism.workload) or "",
            )
