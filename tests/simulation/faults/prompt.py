"""Planted faults of the doorbell, of expiry and of the control record: something comes late."""

import json
import math
from datetime import timedelta

from buquet.core import doorbell, keys
from buquet.core.doorbell import Ring
from buquet.core.records import pause_ends
from tests.simulation.faults.planting import Catalog, returns, skip, with_altered

catalog = Catalog("prompt")
add, wrap = catalog.add, catalog.wrap

ROSTER = "worker.scheduler.roster"
DEADLINES = "worker.scheduler.finding.deadlines"

# --- writers


def _no_ring_after(event):
    def needs_ring(real, commit):
        return real(commit) and all(each.event != event for _, each in commit.revisions)

    return needs_ring


for name, event in {
    "a submit": "created",
    "a retry": "retried",
    "a release": "released",
    "a replay": "replayed",
    "an unblocking": "unblocked",
    "run_now": "brought forward",
}.items():
    add(
        "prompt|punctual",
        f"no ring after {name}",
        "core.doorbell.needs_ring",
        _no_ring_after(event),
    )

add(
    "prompt|punctual", "no ring for a delayed task", "core.doorbell.RING_IF_DUE_WITHIN_SECONDS", 1.5
)


@wrap("ring", "a failed ring fails the submit", "ledger.doorbell.Doorbell.ring")
def _(_ring, bell):
    bell._store.put(keys.DOORBELL, doorbell.encode(Ring(bell._now())))


add("ring", "the writer waits for a hanging ring", "ledger.doorbell.RING_TIMEOUT_SECONDS", 60.0)


@wrap("prompt", "a writer relies on a cover that has ended", "core.doorbell.Ring.covers")
def _(covers, ring, now):
    return covers(ring, min(now, ring.at))


# --- workers that listen


@wrap("prompt", "a ring from the future is believed", "core.doorbell.decode")
def _(decode, body, _now):
    return decode(body, math.inf)


@wrap("prompt", "a damaged ring makes the doorbell unreadable", "core.doorbell.decode")
def _(decode, body, now):
    json.loads(body)["at"]
    return decode(body, now)


add(
    "prompt",
    "a task from a clock that is ahead is left to a busy peer",
    "worker.scheduler.finding.scans.CLOCK_ERROR_SECONDS",
    0.0,
)
add("prompt", "each worker keeps only one watch", f"{ROSTER}._watches", returns([0]))
add("prompt", "a busy worker rings for nobody", "worker.run.poller.Poller._ring_for_peers", skip)
add(
    "prompt",
    "a doorbell that can't be read is relied on",
    "worker.scheduler.finding.remote_pace.RemotePace._idle_poll_times",
    with_altered("_rings.is_readable", True),
)
add(
    "punctual",
    "a seen delayed entry is not polled for",
    "worker.scheduler.finding.scans.Scans.ensure_poll_before",
    skip,
)
add(
    "prompt",
    "the revision is not watched",
    "worker.run.poller.Poller._has_new_revision",
    returns(False),
)

# --- urgent tasks beside a backlog

QUOTA = "worker.scheduler.choosing.old_task_quota.OldTaskQuota"

add(
    "priority",
    "a busy worker ignores the revision",
    "worker.scheduler.finding.pace.LocalPace._peek_times",
    with_altered("_rings.needs_peek", False),
)
add(
    "priority",
    "a busy worker ignores rings",
    "worker.scheduler.finding.remote_pace.RemotePace._peek_times",
    with_altered("_rings.needs_peek", False),
)
add(
    "priority",
    "a peek skips the first moments after the last",
    "worker.scheduler.finding.peeks.PEEK_OVERLAP_SECONDS",
    -0.2,
)
add("crowded", "old tasks get every fourth start", f"{QUOTA}.shares_threads", returns(False))
add("starved", "old tasks keep no thread", f"{QUOTA}.claimable_old_tasks", returns(0))

# --- expiry

add("overdue", "no expiry thread", "worker.run.expiry.Expiry.run", skip)
add("overdue", "only the first in line ever expires", f"{DEADLINES}.MAX_EXPIRING_WORKERS", 1)
add("hook", "hooks wait for the pool", "events.hooks.HookRunner._call_queue", skip)
add(
    "overdue",
    "a batch's later deadlines are forgotten",
    "worker.run.expiry._next_deadline",
    returns(math.inf),
)


@wrap("overdue", "the deadline of a waiting task is not kept", f"{DEADLINES}.Deadlines.add")
def _(add_alarm, deadlines, listed, deadline):
    if not listed.entry.is_waiting:
        add_alarm(deadlines, listed, deadline)


@wrap(
    "overdue",
    "nobody is in line for a type without a handler",
    f"{ROSTER}.Roster.expiry_rank",
)
def _(expiry_rank, roster, entry):
    return expiry_rank(roster, entry) if entry.task_type in roster._position_by_type else math.inf


# --- cancels and pauses

CLAIMS = "worker.claim.claims.Claims"

add("cancel", "a cancel leaves no note", "ledger.control.ControlRecord.note_cancels", skip)
add(
    "cancel",
    "a busy worker reads notes only with its heartbeat",
    f"{CLAIMS}.has_work",
    returns(False),
)
add(
    "cancel",
    "a note that has left the list is missed",
    "core.records.Control.may_have_noted",
    lambda _, control, batch_id, since: batch_id in control.cancel_notes,
)
add(
    "cancel",
    "a heartbeat relies on the notes",
    f"{CLAIMS}.refresh",
    lambda refresh, claims, **_: refresh(claims, everything=False),
)
add(
    "pause",
    "an idle worker claims by an old copy of the pauses",
    "worker.run.pool.Pool.do",
    with_altered("_heartbeat.read_control", skip),
)
add(
    "idle|prompt",
    "a paused worker hears of a resume only with its heartbeat",
    f"{CLAIMS}.has_work",
    lambda _, claims, _paused: bool(claims.all()),
)


@wrap("idle|prompt", "a resume that another thread has read counts as heard", f"{CLAIMS}.has_work")
def _(has_work, claims, _paused):
    return has_work(claims, claims._context.ledger.control.last.paused)


add(
    "idle|prompt",
    "the end of a pause is noticed only with a heartbeat",
    f"{CLAIMS}.has_work",
    lambda has_work, claims, paused: has_work(claims, paused.keys() - pause_ends(paused).keys()),
)
add(
    "idle|prompt",
    "a pause outlasts its duration",
    "core.records.Control.without_ended_pauses",
    lambda real, control, now: real(control, now - timedelta(seconds=20)),
)
