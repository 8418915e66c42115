"""Plans in which deploys add, remove and interrupt a schedule: rules `removal` and `downtime`."""

import math
from contextlib import contextmanager
from datetime import timedelta
from random import Random
from unittest import mock

from attrs import define, evolve, field

from buquet import Registry
from buquet.client.schedules import Periodic
from buquet.core import keys
from buquet.core.codec import decode_schedule
from buquet.ledger.worker_records import WorkerRecords
from tests.simulation.engine import START
from tests.simulation.plan import Actor, Fate, Plan, draw_clock
from tests.simulation.witness import Rules, Violation, Witness

NAME = "declared"
ENDS = 1000.0
STOPS_WITHIN = 300.0


def registry_of(actor):
    """Return the app that a worker serves."""
    tasks = Registry(name="other app" if actor.code == "takes over" else "app")
    tasks.task("shared")(lambda: None)
    if actor.code in ("declares", "silent", "takes over"):
        options = {"every": 40, "starts_at": START, "ends_at": START + timedelta(seconds=ENDS)}
        input = {"token": NAME, "script": [["ok", 0.1]]}
        tasks.schedules[NAME] = Periodic(NAME, "job", input, options, module="app")
    return tasks


@contextmanager
def varied(actor):
    """Give the current actor its imports, and its kind of record."""
    write = WorkerRecords.write

    def as_it_reports(records, record, *rest):
        if actor().code == "silent":
            record = evolve(record, declared_schedules=None)
        return write(records, record, *rest)

    def is_left_out(_module):
        return actor().code == "imports less"

    with (
        mock.patch.object(WorkerRecords, "write", as_it_reports),
        mock.patch("buquet.client.schedule_sync.is_left_out", is_left_out),
    ):
        yield


def make(seed):
    """Draw a deploy, with wrong clocks and slow requests."""
    chance = Random(f"deploys {seed}")
    plan = SCENES[seed % len(SCENES)](chance)
    actors = tuple(
        evolve(actor, name=f"{actor.kind}-{number}", **draw_clock(chance))
        for number, actor in enumerate(plan.actors)
    )
    fates = tuple(
        Fate(actor.name, call, "slow", round(chance.uniform(0.3, 2), 3))
        for actor in actors
        for call in range(1, 60)
        if chance.random() < 0.03
    )
    return evolve(plan, seed=seed, actors=actors, fates=(*plan.fates, *fates), calm_at=ENDS)


def _worker(code, begins, stops=None, **more):
    return Actor("", "worker", begins, stops, lease=60.0, poll=20.0, code=code, **more)


def _bursts(code, begins, ends):
    return [Actor("", "burst", at, lease=60.0, code=code) for at in range(begins, ends, 60)]


def _sweeper(interval=60.0):
    return Actor("", "sweeper", poll=interval)


def _rolling_removal(chance):
    """The old code outlives the start of the new, and may restart or be killed meanwhile."""
    ends = chance.uniform(150, 400)
    code = chance.choice(["declares", "declares", "silent"])
    last = _worker(code, chance.choice([10.0, 120.0]), **{chance.choice(["stops", "dies"]): ends})
    actors = [_worker("declares", 5.0, 110.0), last, _worker("removed", 100.0)]
    if chance.random() < 0.3:
        actors.append(_sweeper(300.0))  # it plans a quarter of an hour ahead
    return Plan(0, tuple(actors), removed_at=ends)


def _removal_under_cron(chance):
    deploy = chance.choice([120, 240])
    actors = (*_bursts("declares", 0, deploy), *_bursts("removed", deploy, 720))
    return Plan(0, actors, removed_at=deploy)


def _one_burst_after_removal(chance):
    """After the deploy, cron starts a single burst, and then only sweeps."""
    deploy = chance.choice([120, 240])
    actors = (*_bursts("declares", 0, deploy), *_bursts("removed", deploy, deploy + 1), _sweeper())
    return Plan(0, actors, removed_at=deploy)


def _rollback(chance):
    back = chance.uniform(500, 700)
    actors = (_worker("declares", 0.0, 50.0), _worker("removed", 60.0), _worker("declares", back))
    return Plan(0, actors, removed_at=50.0, restored_at=back)


def _suspension(chance):
    """The only worker that declares it is suspended for so long that the schedule stops."""
    pause = Fate("worker-0", chance.randint(5, 8), "pause_before", 400.0, "put workers")
    actors = (_worker("declares", 0.0), _worker("removed", 30.0))
    return Plan(0, actors, (pause,), removed_at=60.0, restored_at=600.0)


def _addition(chance):
    """A worker without it restarts during the deploy, and then the app is scaled to zero."""
    old = _worker("removed", chance.uniform(20, 60), chance.uniform(80, 300))
    return Plan(0, (_worker("declares", 0.0, 400.0), old, _sweeper()))


def _fewer_imports(chance):
    full = chance.choice([[_worker("declares", 0.0, 50.0)], _bursts("declares", 0, 1)])
    return Plan(0, (*full, _worker("imports less", 20.0)))


def _restart(chance):
    stops = chance.uniform(100, 200)
    before, after = _worker("declares", 0.0, stops), _worker("declares", stops + 70)
    others = [_worker("removed", at) for at in (20.0, stops + 20, stops + 40)]
    return Plan(0, (before, *others, after))


def _two_cron_jobs(chance):
    """A deploy has reached only one of two machines. If the other stopped, it'd be a removal."""
    return Plan(0, (*_bursts("declares", 0, 540), *_bursts("removed", chance.randint(10, 50), 480)))


def _cron_beside_an_old_worker(chance):
    burst = _bursts("declares", chance.randint(40, 90), 91)
    return Plan(0, (*_bursts("declares", 0, 1), _worker("removed", 30.0), *burst))


def _takeover(chance):
    other = _worker("takes over", chance.uniform(70, 90), 200.0)
    return Plan(0, (_worker("declares", 0.0, 50.0), _worker("removed", 60.0), other))


def _downtime(chance):
    """All workers are stopped or suspended for longer than they have planned ahead."""
    if chance.random() < 0.5:
        pause = Fate("worker-0", chance.randint(3, 6), "pause_before", 500.0, "put workers")
        return Plan(0, (_worker("declares", 0.0, sweeps=chance.random() < 0.5),), (pause,))
    back = chance.uniform(500, 700)
    after = [_worker("declares", back + chance.uniform(0, 1)) for _ in range(2)]
    # One of the two dies while it skips the missed runs.
    death = Fate("worker-1", chance.randint(1, 4), "die_after", among="put schedules")
    return Plan(0, (_worker("declares", 0.0, chance.uniform(50, 150)), *after), (death,))


def _only_sweeps(chance):
    """Runs pile up while only a sweeper runs, which may then stop too."""
    sweeper = evolve(_sweeper(), dies=chance.choice([None, chance.uniform(300, 400)]))
    return Plan(0, (_worker("declares", 0.0, 20.0), sweeper, _worker("declares", 800.0)))


SCENES = (
    _rolling_removal,
    _removal_under_cron,
    _rollback,
    _suspension,
    _addition,
    _fewer_imports,
    _restart,
    _two_cron_jobs,
    _cron_beside_an_old_worker,
    _takeover,
    _rolling_removal,
    _downtime,
    _only_sweeps,
    _one_burst_after_removal,
)


@define
class RemovalRules(Rules):
    """A removed schedule stops within five minutes, and no other schedule ever does."""

    server: Witness
    plan: Plan
    _is_stopped: bool = False

    def see_write(self, key, body):
        if key != keys.schedule_key(NAME):
            return
        is_stopped = decode_schedule(body, key).is_removed
        if is_stopped and not self._is_stopped:
            self.server.counts["stopped schedules"] += 1
            if not self._removed_at <= _seconds(self.server.now()) <= self._restored_at:
                raise Violation("removal: a schedule was stopped, though live code declares it")
        self._is_stopped = is_stopped

    def see_heartbeat(self, record):
        if self._is_stopped and _seconds(self.server.now()) > self._restored_at + 120:
            raise Violation("removal: a schedule stays stopped, though live code declares it")

    def see_task(self, old, new):
        if new.history[-1].event != "claimed" or new.history[0].by != f"schedule {NAME}":
            return
        is_suspended = any(fate.kind == "pause_before" for fate in self.plan.fates)
        due = _seconds(new.scheduled_for)
        if self._removed_at + STOPS_WITHIN < due < self._restored_at and not is_suspended:
            raise Violation(f"removal: the run at {due:.0f} s of a removed schedule has started")

    @property
    def _removed_at(self):
        return math.inf if self.plan.removed_at is None else self.plan.removed_at

    @property
    def _restored_at(self):
        return math.inf if self.plan.restored_at is None else self.plan.restored_at


@define
class DowntimeRules(Rules):
    """A stored run is skipped if, and only if, it fell due while no worker was running."""

    server: Witness
    plan: Plan
    _alive_at: list[float] = field(factory=list)

    def see_heartbeat(self, _record):
        self._alive_at.append(_seconds(self.server.now()))

    def see_task(self, old, new):
        if old is None or new.history[0].by != f"schedule {NAME}":
            return
        due, now = _seconds(new.scheduled_for), _seconds(self.server.now())
        # The workers may have come back a moment ago.
        since = max((at for at in self._alive_at if at < now - 60), default=0)
        revision = new.history[-1]
        if "missed" in revision.details.get("reason", ""):
            self.server.counts["skipped runs"] += 1
            if due < since - 60:
                raise Violation(f"downtime: the run at {due:.0f} s was skipped, but not missed")
        elif revision.event == "claimed" and old.version == 1 and now < ENDS:  # drains don't plan
            was_stored_ahead = _seconds(new.created_at) < due
            has_run_out = since < ENDS - 240  # near its end, a schedule is planned for good
            # A sweeper notices that the workers are gone only after their lease and an interval.
            has_sweeper = any(each.kind == "sweeper" for each in self.plan.actors)
            noticed_at = since + (140 if has_sweeper else 10)
            is_missed = now - since > 300 and noticed_at < due < now - 120
            if was_stored_ahead and has_run_out and is_missed:
                raise Violation(f"downtime: the missed run at {due:.0f} s has started")


def _seconds(moment):
    return (moment - START).total_seconds()
