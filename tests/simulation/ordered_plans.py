"""Plans whose tasks have order keys. Their batches are tiny, so that a key soon has many."""

from collections.abc import Iterable, Iterator
from random import Random
from typing import Any

from attrs import evolve

from tests.simulation import feature_plans, operators, progress_plans, prompt_plans
from tests.simulation import plan as main_plans
from tests.simulation.plan import (
    A_DAY,
    AWAY,
    LONG_PAUSES,
    SPANS,
    Act,
    Actor,
    Fate,
    Plan,
    draw_clock,
)

CALM_AT = 30.0
CHANGES = ("cancel", "cancel", "cancel_many", "replay", "mark_expired", "run_now", "resubmit")
ENDINGS = (*["ok"] * 10, "fail", "fail", "retry", "retry", "reschedule", "defer", "give in")
STORES = ({"store": "s3"}, {"store": "sqlite"}, {"store": "s3", "has_transactions": True})


def make(seed: int) -> Plan:
    """Draw the plan of a seed: a store, a size for the batches, and a scene."""
    chance = Random(f"ordered {seed}")
    constants = {
        "ordered batch": chance.choice([1, 2, 2, 3, 32]),
        "few blocked": chance.choice([0, 20]),
    }
    plan = Plan(
        seed,
        (),
        calm_at=CALM_AT,
        large=chance.choice([32, *[64 * 1024] * 5]),
        recheck=15.0,
        constants=constants,
        **STORES[seed % len(STORES)],
    )
    return SCENES[seed % len(SCENES)](plan, chance)


def make_for_outbox(seed: int) -> Plan:
    """Draw a plan whose calls each take several writes, while other producers append too."""
    chance = Random(f"ordered rows {seed}")
    size = {"ordered batch": chance.choice([1, 2, 3])}
    plan = Plan(seed, (), calm_at=CALM_AT, constants=size, **STORES[seed % len(STORES)])
    producers = [
        _client(
            chance,
            f"producer-{n}",
            [
                _job(at, count=chance.choice([1, 4, 7]), mixes=chance.random() < 0.3)
                for at in _times(chance, 2, 0, chance.choice([0.1, 6]))
            ],
        )
        for n in range(3)
    ]
    return _troubled(plan, chance, [*producers, *_workers(chance, 1)], chance.choice([0, 0.04]))


def _anything(plan: Plan, chance: Random) -> Plan:
    """Several producers share two keys, while workers are killed and an operator interferes."""
    producers = [
        _client(chance, f"producer-{n}", [_submit(chance, at) for at in _times(chance, 4, 0, 8)])
        for n in range(chance.randint(2, 3))
    ]
    changes = [
        Act(at, chance.choice(CHANGES), which=chance.randrange(20))
        for at in _times(chance, 5, 1, 14)
    ]
    actors = [*producers, _client(chance, "operator", changes), *_mortal_workers(chance)]
    if chance.random() < 0.2:
        actors.append(Actor("sweeper", "sweeper", poll=10.0))
    return _troubled(plan, chance, actors)


def _streams(plan: Plan, chance: Random) -> Plan:
    """Tasks arrive as fast as they finish. Nothing goes wrong, so no wake-up may be lost."""
    gap = 0.02 if plan.store == "sqlite" else 0.5
    producers = [
        _client(
            chance, f"producer-{n}", [_job(at, 0.0) for at in _times(chance, 6, 2, 2 + 8 * gap)]
        )
        for n in range(2)
    ]
    # A later submit could make up for a lost wake-up, so each key has only two tasks.
    pairs = [
        _job(4 + 3 * n + second * chance.uniform(0.7, 1), 0.7, order=key, task_type=task_type)
        for n, key in enumerate("bcde")
        for second, task_type in enumerate(["job", "mail"])
    ]
    workers = [evolve(each, poll=0.5) for each in _workers(chance, 2)]
    return evolve(plan, actors=(*producers, _client(chance, "producer-2", pairs), *workers))


def _gaps(plan: Plan, chance: Random) -> Plan:
    """Whole batches are cancelled or expire, while an earlier task still runs."""
    middle = _job(0, count=4, ttl=chance.choice([None, 3.0]))
    submits = [_job(0, 2.0), _job(0, 7.0), middle, _job(chance.choice([0, 7]), count=2)]
    cancels = [Act(5.0, "cancel", which=n) for n in chance.sample(range(2, 6), 4)]
    replay = Act(chance.choice([6.0, 12.0]), "replay", which=chance.randrange(6))
    actors = [
        _client(chance, "producer", submits),
        _client(chance, "operator", [*cancels, replay, Act(13, "resubmit", which=2)]),
        *_workers(chance, 2),
    ]
    plan = _with_batch_size(plan, chance.choice([1, 2]))
    return _troubled(plan, chance, actors, often=chance.choice([0, 0, 0.03]))


def _repeats(plan: Plan, chance: Random) -> Plan:
    """Producers submit the same events again and again, and their writes go wrong."""

    def event(at: float) -> Act:
        return _job(at, count=chance.choice([1, 1, 2]), key=chance.choice([*"wxyz", None]))

    producers = [
        _client(chance, f"producer-{n}", map(event, _times(chance, 5, 0, chance.choice([0.1, 9]))))
        for n in range(3)
    ]
    kinds = (*SPANS, "late", "late", "cut")
    fates = [
        Fate(each.name, call, chance.choice(kinds), round(chance.uniform(0, 5), 3), "put tasks")
        for each in producers
        for call in range(1, 14)
        if chance.random() < 0.2
    ]
    return evolve(plan, actors=(*producers, *_mortal_workers(chance)), fates=tuple(fates))


def _busy_keys(plan: Plan, chance: Random) -> Plan:
    """A batch changes so often that it forgets a write before its sender has the response."""
    stream = [_job(1.5 + n / 5, 0.0, task_type="job") for n in range(12)]
    actors = (
        _client(chance, "producer-0", stream),
        _client(chance, "producer-1", [_job(1.0), _job(1.0, count=2)]),
        _client(chance, "producer-2", [_job(chance.uniform(1, 3), count=3, mixes=True)]),
        *_workers(chance, 2),
    )
    if chance.random() < 0.5:
        actors = actors[:2] + actors[3:]
    kind = chance.choice(["doubled", "cut", "late", "pause_before"])
    fate = Fate("producer-1", chance.randint(1, 2), kind, chance.uniform(5, 9), "put tasks")
    return evolve(_with_batch_size(plan, 32), actors=actors, fates=(fate,))


def _suspensions(plan: Plan, chance: Random) -> Plan:
    """Producers get no response, are suspended past a commit's time limit, and wake up offline."""
    producers = [
        _client(chance, f"producer-{n}", [_job(n, order=chance.choice("ab")), _job(n + 1)])
        for n in range(6)
    ]
    fates = []
    for producer in producers:
        call = chance.randint(2, 6)
        offline = range(call + 2, call + 2 + chance.randrange(4))
        fates += [
            Fate(producer.name, call, chance.choice(["cut", "late"]), 1.0),
            Fate(producer.name, call + 1, chance.choice(["refused", "pause_after"]), 400.0),
            *(Fate(producer.name, each, "refused", 0.1) for each in offline),
        ]
    worker = evolve(_workers(chance, 1)[0], begins=410.0)
    return evolve(plan, actors=(*producers, worker), fates=tuple(fates), calm_at=430.0)


def _deadlines(plan: Plan, chance: Random) -> Plan:
    """Tasks must expire on time, behind one that is delayed, is retried or runs for long."""
    firsts = [_job(1, delay=500.0), _job(1, 0.1, "far"), _job(1, 25.0), _job(1, 12.0, "retry")]
    submits = []
    for key in "ab":
        submits += [_job(1, 3.0, order=key)] * chance.randrange(2)
        submits.append(evolve(chance.choice(firsts), order=key))
    submits += [
        _job(at, count=chance.choice([1, 3]), ttl=chance.uniform(4, 14), order=key, ttl_step=3.0)
        for at, key in zip(_times(chance, 3, 1, 6), "aba", strict=True)
    ]
    workers = [
        evolve(each, begins=0.0, threads=2, poll=2.0, lease=60.0, sweeps=True, roster="true")
        for each in _workers(chance, chance.randint(1, 2))
    ]
    producer = evolve(_client(chance, "producer", submits), has_code=True)
    return evolve(plan, actors=(producer, *workers), checks_progress=True)


def _long_work(plan: Plan, chance: Random) -> Plan:
    """Tasks must expire on time, behind one that has run for so long that it may be parked."""
    waiting = _job(chance.choice([1, 1, 16]), count=2, ttl=chance.uniform(20, 30), ttl_step=6.0)
    producer = _client(chance, "producer", [_job(1, 60.0), waiting, _job(16)])
    workers = [
        evolve(each, begins=0.0, poll=2.0, sweeps=True, roster="true")
        for each in _workers(chance, chance.randint(1, 2))
    ]
    plan = _with_batch_size(plan, chance.choice([2, 32]))
    return evolve(plan, actors=(producer, *workers), checks_progress=True, parks_after=5.0)


def _prunes(plan: Plan, chance: Random) -> Plan:
    """A day later, a key's old batches are pruned while it gets new tasks."""
    day = A_DAY + 100
    first = _job(0, 4.0, delay=chance.choice([None, day + 12]))
    before = [_job(0), first, _job(0, count=4, ttl=2.0), *[_job(0)] * chance.randrange(2)]
    after = chance.choice([0.4, 0.8, 3])  # before the prune, during it, or after it
    later = [_job(day + after + chance.uniform(0, 0.8), 3.0) for _ in range(3)]
    actors = (
        _client(chance, "producer", before),
        evolve(_workers(chance, 1)[0], name="early", begins=3.0, stops=15.0, sweeps=True),
        _client(chance, "held", [_job(16, task_type=chance.choice(["job", "mail"]))]),
        _client(chance, "pruner", [Act(day + 0.5, "prune"), Act(day + 4, "prune")]),
        *(_client(chance, f"producer-{n}", [act]) for n, act in enumerate(later)),
        evolve(_workers(chance, 1)[0], begins=day + chance.uniform(0, 4), threads=3),
    )
    # Its write could overtake others, if it were suspended for a day just before it sends that.
    among = chance.choice(["list tasks", "get tasks", "put ready", "put tasks"])
    fates = (
        Fate("held", 1, "pause_after", day - chance.uniform(11, 16), among),
        Fate("pruner", 1, "pause_after", chance.uniform(0, 2), "list tasks"),
        Fate("producer-0", 1, "pause_after", chance.uniform(0, 4), "get tasks"),
        Fate("producer-1", chance.randint(1, 2), "slow", chance.uniform(0, 4), "put tasks"),
    )
    # A payload counts as an orphan if its submit is suspended for a day in its last request.
    plan = evolve(_with_batch_size(plan, chance.choice([1, 2, 3])), large=64 * 1024)
    return evolve(plan, actors=actors, fates=fates, calm_at=day + CALM_AT)


def _bulk_changes(plan: Plan, chance: Random) -> Plan:
    """Operators end stuck sequences and resubmit them, while workers are quick to start tasks.

    Each command is a process of its own, which may be killed, and is then repeated.
    """
    first = [_job(0, delay=chance.choice([9.0, 25.0]), order=key) for key in "ab"]
    rest = [_job(at, 0.0, count=5, order=chance.choice(["a", "ab"])) for at in (0, 1.5)]
    ending = chance.choice(["cancel all", "cancel all", "cancel type", "expire all"])
    status = "expired" if ending == "expire all" else "cancelled"
    commands = [Act(at, ending, which=chance.choice([0, 0, 3])) for at in (4.0, 6.0)]
    commands += [Act(at, f"resubmit {status}", which=chance.choice([0, 3, 4])) for at in (12, 17)]
    processes = [_client(chance, f"operator-{n}", [act]) for n, act in enumerate(commands)]
    kinds = ("die_before", "die_after", "refused", "cut", "late", "slow")
    fates = [
        Fate(each.name, chance.randint(1, 5), chance.choice(kinds), 1.5, "put tasks")
        for each in processes
        if chance.random() < 0.4
    ]
    workers = [evolve(each, poll=0.5) for each in _workers(chance, 2)]
    actors = (_client(chance, "producer", first + rest), *processes, *workers)
    plan = _with_batch_size(plan, chance.choice([1, 2, 3]))
    return evolve(plan, actors=actors, fates=tuple(fates))


def _blocked_keys(plan: Plan, chance: Random) -> Plan:
    """A sweep from cron meets a long sequence, whose batches are all due for their recheck."""
    producer = _client(chance, "producer", [_job(0, delay=28.0), _job(0, 0.0, count=9)])
    cron = _client(chance, "operator", [Act(chance.uniform(21, 25), "sweep blocked")])
    workers = [evolve(each, sweeps=False) for each in _workers(chance, 1)]
    return evolve(_with_batch_size(plan, 1), actors=(producer, cron, *workers))


def _dead_sweepers(plan: Plan, chance: Random) -> Plan:
    """The worker that holds the sweep lock dies between a result and the next task's turn."""
    worker = evolve(_workers(chance, 1)[0], lease=operators.LEASE, sweeps=True, poll=5.0)
    holder = evolve(worker, name=operators.DEAD_SWEEPER, types=("job",))
    peer = evolve(worker, begins=chance.uniform(5, 55), types=("mail",))
    at = chance.uniform(58, 72) + chance.choice([0, 0, 60])
    submits = [_job(at, 1.0, delay=3.0), _job(at, task_type="mail")]
    return evolve(
        plan,
        actors=(_client(chance, "producer", submits), holder, peer),
        fates=(Fate(holder.name, 2, "die_after", among="put tasks"),),
        calm_at=at + 20,
        recheck=180.0,
    )


def _borrowed(plan: Plan, chance: Random) -> Plan:
    """Most submits of another family's plan get order keys, and its rules must still hold."""
    family = chance.choice([main_plans, feature_plans, progress_plans, prompt_plans])
    base = family.make(chance.randrange(10**6))

    def ordered(act: Act) -> Act:
        if not act.scripts or act.key or act.needs or chance.random() < 0.3:
            return act
        scripts = tuple(each[:1] + each for each in act.scripts)  # an unblock counts as a step
        order = chance.choice(["a", "b", "abc"])
        return evolve(act, what="submit_many", scripts=scripts[:8], order=order)

    # Format 2 has no `requires`, which an ordered batch needs.
    actors = tuple(
        evolve(each, acts=tuple(map(ordered, each.acts)), is_old=False) for each in base.actors
    )
    size = plan.constants["ordered batch"]
    return _with_batch_size(evolve(base, seed=plan.seed, actors=actors), size)


SCENES = (
    _anything,
    _streams,
    _gaps,
    _repeats,
    _busy_keys,
    _deadlines,
    _anything,
    _prunes,
    _borrowed,
    _long_work,
    _anything,
    _suspensions,
    _anything,
    _bulk_changes,
    _blocked_keys,
    _bulk_changes,
    _dead_sweepers,
)
"""Their number has no factor in common with that of `STORES`."""


def _with_batch_size(plan: Plan, size: int) -> Plan:
    return evolve(plan, constants=plan.constants | {"ordered batch": size})


def _job(
    at: float, seconds: float = 0.1, ending: str = "ok", *, count: int = 1, **more: Any
) -> Act:
    script = ((ending, seconds), (ending, seconds), ("ok", seconds))  # an unblock counts as a step
    what = "submit" if count == 1 else "submit_many"
    return Act(round(at, 3), what, count * (script,), **{"order": "a", "customers": "a"} | more)


def _submit(chance: Random, at: float) -> Act:
    return _job(
        at,
        chance.choice([0.0, 0.0, 0.3, 2.0]),
        chance.choice(ENDINGS),
        count=chance.choice([1, 1, 1, 2, 5]),
        order=chance.choice(["a", "a", "b", "ab"]),
        mixes=chance.random() < 0.3,
        key=chance.choice([None, None, None, "x", "y"]),
        ttl=chance.choice([None, None, None, 6.0]),
        delay=chance.choice([None, None, None, 4.0]),
        retries=chance.choice([0, 2, 2]),
        task_type=chance.choice(["job", "job", "job", "mail"]),
        priority=chance.choice([0, 0, 0, 5]),
    )


def _times(chance: Random, count: int, begin: float, end: float) -> list[float]:
    return sorted(round(chance.uniform(begin, end), 3) for _ in range(count))


def _client(chance: Random, name: str, acts: Iterable[Act]) -> Actor:
    kind = "operator" if name.startswith(("operator", "pruner")) else "producer"
    return Actor(name, kind, acts=tuple(acts), has_code=chance.random() < 0.7, **draw_clock(chance))


def _workers(chance: Random, count: int) -> list[Actor]:
    return [
        Actor(
            f"worker-{n}",
            "worker",
            begins=round(chance.uniform(0.2, 1), 3),
            threads=chance.randint(1, 3),
            lease=chance.choice([10.0, 15.0]),
            poll=chance.choice([2.0, 5.0]),
            roster=chance.choice(["true", "true", "true", "nobody"]),
            sweeps=chance.random() < 0.5,
            **draw_clock(chance),
        )
        for n in range(count)
    ]


def _mortal_workers(chance: Random) -> list[Actor]:
    """Draw workers that each replace one that was killed or stopped, in two lines."""
    machine = chance.choice(["", "shared"])
    workers = [evolve(each, machine=machine, sweeps=True) for each in _workers(chance, 5)]
    for number, at in enumerate(_times(chance, 3, 2, 14)):
        how = chance.choice(["dies", "dies", "dies", "stops"])
        workers[number] = evolve(workers[number], **{how: max(at, workers[number].begins + 1)})
        workers[number + 2] = evolve(workers[number + 2], begins=workers[number].leaves + 0.5)
    return workers


def _troubled(plan: Plan, chance: Random, actors: list[Actor], often: float | None = None) -> Plan:
    often = chance.choice([0.0, 0.01, 0.04]) if often is None else often
    fates = [fate for actor in actors for fate in _fates(chance, actor, often)]
    return evolve(plan, actors=tuple(actors), fates=tuple(fates))


def _fates(chance: Random, actor: Actor, often: float) -> Iterator[Fate]:
    """Draw single faults, and outages in which several calls in a row fail."""
    is_hit = False
    for call in range(2, 120):
        kinds = AWAY if is_hit else tuple(SPANS)
        if is_hit := chance.random() < (0.5 if is_hit else often):
            kind = chance.choice(kinds)
            least, most = SPANS[kind]
            seconds = chance.uniform(least, min(most, 18))
            if kind.startswith("pause") and chance.random() < 0.1:
                seconds = LONG_PAUSES[1]
            yield Fate(actor.name, call, kind, round(seconds, 3))
