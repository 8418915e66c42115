"""Planted faults of the doorbell, of expiry and of the control record: something comes late."""

import json
import math
from datetime import timedelta

from buquet.core import doorbell, keys
from buquet.core.doorbell import Ring
from buquet.core.records import Control, pause_ends
from buquet.events.hooks import HookRunner
from buquet.ledger import doorbell as ledger_doorbell
from buquet.ledger.control import ControlRecord
from buquet.ledger.doorbell import Doorbell
from buquet.worker.claim.claims import Claims
from buquet.worker.run import expiry
from buquet.worker.run.expiry import Expiry
from buquet.worker.run.poller import Poller
from buquet.worker.run.pool import Pool
from buquet.worker.scheduler import roster
from buquet.worker.scheduler.choosing.old_task_quota import OldTaskQuota
from buquet.worker.scheduler.finding import deadlines, peeks, scans
from buquet.worker.scheduler.finding.deadlines import Deadlines
from buquet.worker.scheduler.finding.pace import LocalPace
from buquet.worker.scheduler.finding.remote_pace import RemotePace
from buquet.worker.scheduler.finding.scans import Scans
from buquet.worker.scheduler.roster import Roster
from tests.simulation.faults.planting import Catalog, returns, skip, with_altered

catalog = Catalog("prompt")
add, wrap = catalog.add, catalog.wrap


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
        doorbell.needs_ring,
        _no_ring_after(event),
    )

add("prompt|punctual", "no ring for a delayed task", (doorbell, "RING_IF_DUE_WITHIN_SECONDS"), 1.5)


@wrap("ring", "a failed ring fails the submit", Doorbell.ring)
def _(_ring, bell):
    bell._store.put(keys.DOORBELL, doorbell.encode(Ring(bell._now())))


add("ring", "the writer waits for a hanging ring", (ledger_doorbell, "RING_TIMEOUT_SECONDS"), 60.0)


@wrap("prompt", "a writer relies on a cover that has ended", Ring.covers)
def _(covers, ring, now):
    return covers(ring, min(now, ring.at))


# --- workers that listen


@wrap("prompt", "a ring from the future is believed", doorbell.decode)
def _(decode, body, _now):
    return decode(body, math.inf)


@wrap("prompt", "a damaged ring makes the doorbell unreadable", doorbell.decode)
def _(decode, body, now):
    json.loads(body)["at"]
    return decode(body, now)


add(
    "prompt",
    "a task from a clock that is ahead is left to a busy peer",
    (scans, "CLOCK_ERROR_SECONDS"),
    0.0,
)
add("prompt", "each worker keeps only one watch", roster._watches, returns([0]))
add("prompt", "a busy worker rings for nobody", Poller._ring_for_peers, skip)
add(
    "prompt",
    "a doorbell that can't be read is relied on",
    RemotePace._reasons_to_poll,
    with_altered("_rings.is_readable", True),
)
add(
    "punctual",
    "a seen delayed entry is not polled for",
    Scans.ensure_poll_before,
    skip,
)
add(
    "prompt",
    "the revision is not watched",
    Poller._has_new_revision,
    returns(False),
)

# --- urgent tasks beside a backlog


add(
    "priority",
    "a busy worker ignores the revision",
    LocalPace._peek_times,
    with_altered("_rings.needs_peek", False),
)
add(
    "priority",
    "a busy worker ignores rings",
    RemotePace._peek_times,
    with_altered("_rings.needs_peek", False),
)
add(
    "priority",
    "a peek skips the first moments after the last",
    (peeks, "PEEK_OVERLAP_SECONDS"),
    -0.2,
)
add("crowded", "old tasks get every fourth start", OldTaskQuota.shares_threads, returns(False))
add("starved", "old tasks keep no thread", OldTaskQuota.claimable_old_tasks, returns(0))

# --- expiry

add("overdue", "no expiry thread", Expiry.run, skip)
add("overdue", "only the first in line ever expires", (deadlines, "MAX_EXPIRING_WORKERS"), 1)
add("hook", "hooks wait for the pool", HookRunner._call_queue, skip)
add(
    "overdue",
    "a batch's later deadlines are forgotten",
    expiry._next_deadline,
    returns(math.inf),
)


@wrap("overdue", "the deadline of a waiting task is not kept", Deadlines.add)
def _(add_alarm, deadlines, listed, deadline):
    if not listed.entry.is_waiting:
        add_alarm(deadlines, listed, deadline)


@wrap(
    "overdue",
    "nobody is in line for a type without a handler",
    Roster.expiry_rank,
)
def _(expiry_rank, roster, entry):
    return expiry_rank(roster, entry) if entry.task_type in roster._position_by_type else math.inf


# --- cancels and pauses


add("cancel", "a cancel leaves no note", ControlRecord.note_cancels, skip)
add(
    "cancel",
    "a busy worker reads notes only with its heartbeat",
    Claims.has_work,
    returns(False),
)
add(
    "cancel",
    "a note that has left the list is missed",
    Control.may_have_noted,
    lambda _, control, batch_id, since: batch_id in control.cancel_notes,
)
add(
    "cancel",
    "a heartbeat relies on the notes",
    Claims.refresh,
    lambda refresh, claims, **_: refresh(claims, everything=False),
)
add(
    "pause",
    "an idle worker claims by an old copy of the pauses",
    Pool.do,
    with_altered("_heartbeat.read_control", skip),
)
add(
    "idle|prompt",
    "a paused worker hears of a resume only with its heartbeat",
    Claims.has_work,
    lambda _, claims, _paused: bool(claims.all()),
)


@wrap("idle|prompt", "a resume that another thread has read counts as heard", Claims.has_work)
def _(has_work, claims, _paused):
    return has_work(claims, claims._context.ledger.control.last.paused)


add(
    "idle|prompt",
    "the end of a pause is noticed only with a heartbeat",
    Claims.has_work,
    lambda has_work, claims, paused: has_work(claims, paused.keys() - pause_ends(paused).keys()),
)
add(
    "idle|prompt",
    "a pause outlasts its duration",
    Control.without_ended_pauses,
    lambda real, control, now: real(control, now - timedelta(seconds=20)),
)
