"""Plans on a store like PostgreSQL, in which groups of commits and notifications go wrong."""

from collections.abc import Iterator
from random import Random
from typing import Any

from attrs import evolve

from tests.simulation import feature_plans, forgetting, plan, progress_plans, prompt_plans, recovery
from tests.simulation.plan import AWAY, SPANS, Act, Actor, Fate, Plan, draw_clock

OTHER_FAMILIES = (plan, plan, feature_plans, forgetting, progress_plans, prompt_plans, recovery)
GROUP_FATES = (*SPANS, *AWAY, *AWAY, *["rejected"] * 3)
NOTIFICATION_FATES = ("lost", "doubled", "damaged", "slow")


def make(seed: int) -> Plan:
    """Draw backlogs of short tasks, or a plan of another family."""
    chance = Random(f"groups {seed}")
    is_aimed = chance.random() < 0.5
    if seed % 4 == 3:
        base = _urgent_backlog(seed, chance)
    else:
        base = _backlogs(seed, chance) if is_aimed else chance.choice(OTHER_FAMILIES).make(seed)
    trouble = chance.choice([0, 0.3, 1])
    fates = [
        Fate(worker.name, call, kind, round(chance.uniform(0, 3), 3), "notification")
        for worker in base.workers
        for call in range(1, 30)
        if chance.random() < trouble
        for kind in [chance.choice(NOTIFICATION_FATES)]
    ]
    return evolve(base, store="s3", has_transactions=True, fates=(*base.fates, *fates))


def _backlogs(seed: int, chance: Random) -> Plan:
    """Workers only form groups from short tasks that were submitted separately."""

    def submit(at: float) -> Act:
        ending = chance.choice([*["ok"] * 8, "retry", "fail", "reschedule"])
        script = ((ending, chance.choice([0.0, 0.0, 0.002])),)
        ttl = chance.choice([*[None] * 9, 8.0])
        # Without retries, a task is read ahead, and claimed by the write of another's result.
        return Act(at, "submit", (script,), ttl=ttl, retries=0 if seed % 3 == 1 else 3)

    times = [0.0] * 12 + [round(chance.uniform(4, 20), 2)] * 5
    producers = [
        Actor(f"producer-{n}", "producer", acts=tuple(map(submit, times)), **draw_clock(chance))
        for n in range(3)
    ]
    workers = [
        Actor(
            f"worker-{n}",
            "worker",
            begins=round(chance.uniform(2, 2.3), 2),
            stops=chance.choice([None, None, None, round(chance.uniform(3, 5), 2)]),
            threads=chance.choice([1, 2, 4]),
            lease=chance.choice([10.0, 30.0]),
            roster=chance.choice(["true", "nobody"]),
            **draw_clock(chance),
        )
        for n in range(chance.randint(1, 3))
    ]
    # These make single changes of a group lose.
    changes = tuple(
        Act(2.5 + n / 5, chance.choice(["cancel", "replay"]), which=chance.randrange(36))
        for n in range(8)
    )
    return Plan(
        seed,
        (*producers, *workers, Actor("operator", "operator", acts=changes)),
        tuple(fate for worker in workers for fate in _group_fates(chance, worker)),
        calm_at=40.0,
        constants={"group size": chance.choice([3, 100])},
    )


def _urgent_backlog(seed: int, chance: Random) -> Plan:
    """Workers read such tasks ahead, while others cancel them, replace them or add dependents."""

    def submit(at: float, **options: Any) -> Act:
        ending = chance.choice([*["ok"] * 12, "retry", "fail"])
        script = ((ending, chance.choice([0.0, 0.0, 0.002, 0.03])),)
        key = chance.choice([None, None, None, *"abc"])
        unique = {"key": key, "on_conflict": "replace"} if key and not options else {}
        return Act(
            at, "submit", (script,), ttl=chance.choice([12.0] * 7 + [5.0]), **unique, **options
        )

    def change(at: float) -> Act:
        # Tasks become known in about the order in which they run.
        which = round((at - 3) * chance.uniform(20, 60))
        dependent = submit(at, needs=tuple(range(which, which + 12, 2)))
        cancel = Act(at, chance.choice(["cancel", "cancel_many"]), which=which)
        return chance.choice([cancel, dependent, submit(at)])

    producers = [
        Actor(f"producer-{n}", "producer", acts=tuple(map(submit, [0.0] * 16))) for n in range(4)
    ]
    operators = [
        Actor(f"operator-{n}", "operator", acts=tuple(change(3.2 + at / 5) for at in range(8)))
        for n in range(3)
    ]
    workers = [
        Actor(
            f"worker-{n}",
            "worker",
            begins=round(chance.uniform(3, 3.2), 2),
            stops=chance.choice([None, None, None, round(chance.uniform(3.5, 5), 2)]),
            threads=chance.choice([2, 3, 4]),
            roster=chance.choice(["true", "nobody"]),
            **draw_clock(chance),
        )
        for n in range(chance.choice([1, 1, 2]))
    ]
    troubled = [worker for worker in workers if chance.random() < 0.5]
    return Plan(
        seed,
        (*producers, *workers, *operators),
        tuple(fate for worker in troubled for fate in _group_fates(chance, worker)),
        calm_at=40.0,
        constants={"group size": chance.choice([3, 100, 100])},
    )


def _group_fates(chance: Random, worker: Actor) -> Iterator[Fate]:
    trouble = chance.choice([0.1, 0.3, 0.5])
    for call in range(1, 12):
        if chance.random() < trouble:
            kind = chance.choice(GROUP_FATES)
            seconds = chance.uniform(*SPANS.get(kind, (0, 0)))
            if kind.startswith("pause") and chance.random() < 0.5:
                seconds = 400.0  # beyond a commit's time limit
            yield Fate(worker.name, call, kind, round(seconds, 3), "put group")
