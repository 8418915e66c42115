"""The rule `crash`, and plans with overdue backlogs or with workers that are replaced."""

import json
from datetime import timedelta
from random import Random

from attrs import define, evolve

from buquet import Task
from buquet.core import keys
from buquet.core.records import WorkerRecord
from tests.simulation import feature_plans, plan, resuming
from tests.simulation.engine import START
from tests.simulation.plan import SPANS, Act, Actor, Fate, Plan
from tests.simulation.witness import Rules, Violation, Witness, revisions

REPLACEMENT = "new-"
RECOVERS_WITHIN = timedelta(seconds=2)

CHAIN_WORKER = "chain-worker"
SWEEPS_WITHIN = timedelta(seconds=45)
"""Sweeps read a dead worker's record after 30 s of silence, and here they run every 10 s."""


def make(seed: int) -> Plan:
    """Draw a plan with a backlog or with crashes. A few late batches count as a backlog."""
    chance = Random(f"recovery {seed}")
    if seed % 3 == 0:
        drawn = _overdue_backlog(seed, chance)
    elif seed % 10 == 5:
        drawn = _kill_in_workflow(seed, chance)
    else:
        base = chance.choice([plan.make, feature_plans.make, resuming.make])(seed)
        drawn = _with_crashes(base, chance)
    return evolve(drawn, constants=drawn.constants | {"ordinary weight": chance.choice([1, 2])})


def _overdue_backlog(seed: int, chance: Random) -> Plan:
    """Draw a plan in which workers arrive late, and have trouble with the catch-up lock."""
    submits = tuple(
        Act(
            at=float(number),
            what="submit",
            scripts=((("ok", 0.1),),) * chance.choice([1, 2]),
            ttl=3.0,
            ttl_step=chance.choice([0.0, 5000.0]),
        )
        for number in range(chance.randint(6, 14))
    )
    late_comers = [
        Actor(
            f"{kind}-{number}",
            kind,
            begins=round(chance.uniform(135, 140), 2),
            lease=30.0,
            poll=chance.choice([5.0, 20.0]),
            is_old=chance.random() < 0.2,
            **plan.draw_clock(chance),
        )
        for number, kind in enumerate(["worker", *chance.choices(["worker", "sweeper"], k=2)])
    ]
    fates = [
        Fate(actor.name, call, kind, round(chance.uniform(*SPANS[kind]), 3), among)
        for actor in late_comers
        for among in ("put locks", "put tasks")
        for call in (1, 2)
        if chance.random() < 0.2
        for kind in [chance.choice([*SPANS, "die_after"])]
    ]
    actors = (Actor("producer", "producer", acts=submits), *late_comers)
    return Plan(seed, actors, tuple(fates), calm_at=200.0, store=chance.choice(["s3", "sqlite"]))


def _kill_in_workflow(seed: int, chance: Random) -> Plan:
    """Draw a plan in which a worker dies at a write, among tasks that depend on each other."""
    submits = tuple(
        Act(
            at=number / 2,
            what="submit",
            scripts=(((chance.choice(["ok", "ok", "fail"]), 0.1),) * 4,) * chance.choice([1, 1, 2]),
            needs=tuple(chance.sample(range(number), min(number, chance.choice([1, 1, 2])))),
            policy=chance.choice(["cancel", "run"]),
        )
        for number in range(chance.randint(3, 8))
    )
    machine = chance.choice(["shared", ""])
    worker = Actor(
        CHAIN_WORKER, "worker", begins=6.0, threads=chance.randint(1, 3), machine=machine
    )
    replacement = evolve(worker, name=REPLACEMENT + worker.name, begins=12.0, sweeps=not machine)
    fate = Fate(worker.name, chance.randint(1, 8), chance.choice(plan.LIFELESS), among="put tasks")
    actors = (Actor("producer", "producer", acts=submits), evolve(worker, dies=11.0), replacement)
    return Plan(seed, actors, (fate,), calm_at=70.0, store=chance.choice(["s3", "sqlite"]))


def _with_crashes(base: Plan, chance: Random) -> Plan:
    """Put the workers on one machine, and kill and replace some of them."""
    if base.is_punctual or base.calm_at > plan.A_DAY:
        return base
    actors = [actor for actor in base.actors if actor.kind != "worker"]
    submit_times = [act.at for actor in actors for act in actor.acts] or [0.0]
    for worker in base.workers:
        actors.append(evolve(worker, machine="shared"))
        dies_at = round(max(chance.choice(submit_times), worker.begins) + chance.uniform(0, 5), 2)
        if dies_at + 1 < min(worker.leaves, base.calm_at) and chance.random() < 0.7:
            replacement = evolve(actors[-1], name=REPLACEMENT + worker.name, begins=dies_at + 0.5)
            actors[-1:] = evolve(actors[-1], dies=dies_at, stops=None), replacement
    return evolve(base, actors=tuple(actors), fates=chance.choice([base.fates, ()]))


@define(eq=False)
class RecoveryRules(Rules):
    """Unless the store fails, a replacement immediately frees the dead worker's tasks and slots.

    It also checks the dependents of that worker's tasks. On another machine, its sweep does that.
    """

    _server: Witness
    _plan: Plan

    def see_write(self, key: str, body: bytes) -> None:
        if key == keys.lock_key("catch-up"):
            self._server.counts["catch-up locks"] += 1

    def see_task(self, old: Task | None, new: Task) -> None:
        for revision in revisions(old, new):
            if revision.event == "recovered" and revision.at < old.lease_expires_at:
                self._server.counts["early recoveries"] += 1

    def see_heartbeat(self, record: WorkerRecord) -> None:
        server = self._server
        dead_id = record.id.removeprefix(REPLACEMENT)
        if record.id == REPLACEMENT + CHAIN_WORKER:
            self._check_dependents(record)
        has_had_time = record.heartbeat_at - record.started_at > RECOVERS_WITHIN
        if dead_id == record.id or server.calm_since > START or not has_had_time:
            return
        for task in server.tasks():
            if task.lease_id and task.worker_id == dead_id:
                raise Violation(f"crash: {task.id} is still claimed by {dead_id}")
        for key in server.keys_under(keys.LIMITS):
            holders = json.loads(server.get(key).body).get("holders", ())
            if any(holder["worker_id"] == dead_id for holder in holders):
                raise Violation(f"crash: {dead_id} still holds a slot of {key}")

    def _check_dependents(self, replacement: WorkerRecord) -> None:
        server = self._server
        # A paused producer or replacement is late with its own checks.
        if any(process.paused_until for process in server.processes.values()):
            return
        patience = RECOVERS_WITHIN if self._plan.actor(replacement.id).machine else SWEEPS_WITHIN
        for task in server.tasks():
            needs = [server.task(task_id) for task_id in task.depends_on]
            if not (task.is_waiting and all(each.status.is_final for each in needs)):
                continue
            since = max(replacement.started_at, *(each.updated_at for each in needs))
            if server.now() - since > patience:
                raise Violation(f"crash: {task.id} still waits for finished tasks")
