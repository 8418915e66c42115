"""Plans in which an operator changes a busy batch, and the rules `change` and `note`."""

from datetime import datetime, timedelta
from random import Random

from attrs import define, evolve, field

from buquet import Task, TaskStatus
from buquet.errors import InvalidTransition, StoreError
from buquet.ledger import control
from tests.simulation.engine import START, sleep_until
from tests.simulation.plan import SPANS, Act, Actor, Fate, Plan, draw_clock
from tests.simulation.witness import UNSURE, Rules, Violation, Witness, report, revisions

ACTS = ("cancel busy", "replay busy", "expire busy", "run busy now")

FLAPS = "flap"
"""The ending of a script that fails, and is retried at once, until `FLAPS_UNTIL`."""

FLAPS_UNTIL = 19.0

WINS_WITHIN = 9.0
"""The seconds that a change may take, if none of the plan's requests goes wrong."""

NOTE_LASTS = timedelta(seconds=6)

RESUMES_WITHIN = timedelta(seconds=4)
"""How soon after the end of a note workers claim again."""

WAITS_AT_MOST = timedelta(seconds=3)
"""How long a task may have waited when it expires. Workers have a thread for each task."""

EDIT_SECONDS = 0.5
"""How long the operator takes to edit the batch. Workers write it more often than that."""


def make(seed: int) -> Plan:
    """Draw a plan in which workers rewrite one batch without a break, while an operator changes it.

    In half of the plans, the operator dies or has trouble as it asks workers to wait.
    """
    chance = Random(f"busy {seed}")
    flapping = [((FLAPS, chance.choice([0.15, 0.2, 0.25])),) for _ in range(2)]
    scripts = ((("fail", 0.0),), (("far", 0.0),), *flapping)
    ttl = chance.choice([None, None, round(chance.uniform(9, 12), 2)])
    submit = Act(0.5, "submit", scripts=scripts, retries=10_000, ttl=ttl)
    worker = Actor("", "worker", stops=FLAPS_UNTIL + 2, threads=len(scripts), lease=6.0, poll=1.0)
    workers = [
        evolve(worker, name=f"worker-{number}", **draw_clock(chance))
        for number in range(chance.choice([1, 2, 3]))
    ]
    acts = (Act(round(chance.uniform(2, 3), 2), chance.choice(ACTS)),)
    operator = Actor("operator", "operator", acts=acts, **draw_clock(chance))
    fates = []
    if seed % 2:
        kind = chance.choice(["die_after", "die_after", "pause_after", *SPANS])
        seconds = round(chance.uniform(*SPANS[kind]), 2)
        fates.append(Fate("operator", chance.choice([1, 1, 2]), kind, seconds, "put control.json"))
    store = chance.choice(["s3", "s3", "sqlite"])
    return Plan(
        seed,
        (Actor("producer", "producer", acts=(submit,)), *workers, operator),
        tuple(fates),
        calm_at=FLAPS_UNTIL,
        store=store,
        has_transactions=store == "s3" and chance.random() < 0.5,
        is_busy=True,
    )


def perform(part, act: Act) -> None:
    """Change a task of the busy batch, and see that the change wins and leaves no note."""
    queue, server = part.queue, part.server
    failed, scheduled, flapping, *_ = server.tasks()
    change, task = {
        "cancel busy": (queue.cancel, flapping),
        "replay busy": (queue.replay, failed),
        "expire busy": (queue.mark_expired, scheduled),
        "run busy now": (queue.run_now, scheduled),
    }[act.what]
    settle = queue.ledger.settle

    def settle_slowly(*arguments):
        sleep_until(part.process.engine.time + EDIT_SECONDS)
        return settle(*arguments)

    queue.ledger.settle = settle_slowly
    begun = server.now()
    try:
        change(task.id)
    except InvalidTransition:
        pass
    except StoreError as error:
        if not part.store.has_had_trouble:
            report(f"change: {act.what} has failed with {error!r}")
    if part.store.has_had_trouble:
        return
    # Workers ignore a note while a deadline is near.
    since = max(begun, flapping.expires_at or begun)
    if (seconds := (server.now() - since).total_seconds()) > WINS_WITHIN:
        report(f"change: {act.what} has taken {seconds:.1f} s")
    if server.switches().get("change_notes"):
        report(f"note: {act.what} has left its note behind")


@define(eq=False)
class NoteRules(Rules):
    """Checks that a change note is short, and delays no task past its end or a deadline."""

    _server: Witness
    _free_from: datetime = field(default=START, init=False)
    """When the last note ends or was removed."""
    _claimed_at: datetime = field(default=START, init=False)

    def see_write(self, key: str, body: bytes) -> None:
        if key != control.KEY:
            return
        now = self._server.now()
        notes = self._server.switches().get("change_notes", {})
        self._server.counts["change notes"] += len(notes)
        self._free_from = max(map(datetime.fromisoformat, notes.values()), default=now)
        has_been_slow = self._server.calm_since > START
        if self._free_from > now + NOTE_LASTS + UNSURE and not has_been_slow:
            raise Violation(f"note: one lasts for {self._free_from - now}")

    def see_task(self, old: Task | None, new: Task) -> None:
        for revision in revisions(old, new):
            if revision.event == "claimed":
                self._claimed_at = self._server.now()
            has_missed_deadline = revision.event == "expired" and "reason" not in revision.details
            if has_missed_deadline and new.expires_at - new.available_at > WAITS_AT_MOST:
                raise Violation(f"note: {new.id} has waited until its deadline")

    def see_heartbeat(self, _record) -> None:
        if self._server.now() > START + timedelta(seconds=FLAPS_UNTIL):
            return
        pending = [task for task in self._server.tasks() if task.status is TaskStatus.PENDING]
        for task in pending:
            since = max(task.available_at, self._free_from, self._claimed_at)
            if self._server.now() - since > RESUMES_WITHIN:
                raise Violation(f"note: {task.id} still waits, although its batch has no note")
