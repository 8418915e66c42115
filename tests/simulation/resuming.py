"""Plans in which handlers report progress and resume, and the rule `resume`."""

import json
from random import Random

from attrs import frozen

from buquet import Task, TaskContext
from buquet.core.codec import encode_task
from buquet.core.model import changed
from tests.simulation.engine import current, sleep_until
from tests.simulation.plan import SPANS, Act, Actor, Fate, Plan
from tests.simulation.witness import Rules, Violation, Witness, report, revisions

ENDINGS = [("retry", 3), ("retry", 6), ("reschedule", 3), ("fail", 2), ("ok", 12), ("die", 0)]


def make(seed: int) -> Plan:
    """Draw a plan with stops, kills and lost leases, and with inputs that are replaced."""
    chance = Random(f"resume {seed}")
    workers = [_worker(chance, number) for number in range(3)]
    producers = [
        Actor(name, "producer", acts=_submits(chance), is_old=name == "old")
        for name in ("old", "new")
    ]
    replays = tuple(Act(at, "replay", which=chance.randrange(4)) for at in (15, 30))
    fates = [
        Fate(worker.name, chance.randrange(10, 60), kind, chance.uniform(*SPANS[kind]))
        for worker in workers
        for kind in chance.sample([*SPANS, "pause_before"], 2)
    ]
    actors = (*workers, *producers, Actor("operator", "operator", acts=replays))
    return Plan(seed, actors, tuple(fates), calm_at=60, large=chance.choice([60, 64 * 1024]))


def _worker(chance: Random, number: int) -> Actor:
    begins = number * chance.uniform(0, 10)
    leaves = begins + chance.uniform(5, 25)
    end = chance.choice([{"stops": leaves}, {"dies": leaves}]) if number < 2 else {}
    return Actor(f"worker-{number}", "worker", begins, threads=2, resumes=True, **end)


def _submits(chance: Random) -> tuple[Act, ...]:
    return tuple(
        Act(
            at,
            "submit",
            scripts=(tuple(chance.choices(ENDINGS, k=4)),),
            key=chance.choice("abc"),
            on_conflict="replace",
        )
        for at in sorted(chance.uniform(0, 40) for _ in range(6))
    )


def with_unknown_progress(new: Task, old: Task) -> Task:
    """Give a task its earlier progress as an unknown field, which is how 0.5 keeps it."""
    if old.last_progress is None:
        return new
    stored = json.loads(encode_task(old))["last_progress"] | {"version": old.version}
    return changed(new, extra={"last_progress": stored})


def work_in_steps(server: Witness, context: TaskContext, seconds: float) -> None:
    """Spend an attempt's time. Each report says which input and which claim it is about."""
    task = context.task
    token = task.input["token"]
    if last := task.last_progress:
        server.counts["resumes"] += 1
        if last.data["token"] != token:
            report(f"resume: {task.id} has the input {token}, and the progress {last.data}")
    for step in range(1, int(seconds) + 1):
        context.raise_if_stopping()
        sleep_until(current().engine.time + 1)
        context.report_progress(step / seconds, data={"token": token, "lease": task.lease_id})


@frozen
class ResumeRules(Rules):
    """Checks whose progress a write stores, and that it loses none."""

    _server: Witness
    _plan: Plan

    def see_task(self, old: Task | None, new: Task) -> None:
        if old is None:
            return
        events = {revision.event for revision in revisions(old, new)}
        stored = new.last_progress
        if stored == old.last_progress:
            if events & {"retried", "rescheduled"} and self._has_reported(old):
                raise Violation(f"resume: the attempt of {new.id} has left no progress")
            return
        self._server.counts.update(f"{event} with progress" for event in events)
        if stored is None and not events & {"completed", "replaced"}:
            raise Violation(f"resume: {new.id} has lost its progress by {events}")
        if stored and stored.data["lease"] != old.lease_id:
            raise Violation(f"resume: {new.id} was with {old.lease_id}, and got {stored.data}")

    def _has_reported(self, task: Task) -> bool:
        return any(each.resumes and each.name == task.worker_id for each in self._plan.actors)
