"""Plans that all use a shared limit and `depends_on`. They are short, so that many can run."""

from collections.abc import Iterable, Iterator
from random import Random

from attrs import evolve

from tests.simulation.plan import A_DAY, AWAY, SPANS, Act, Actor, Fate, Plan, draw_clock

CALM_AT = 30.0
CHANGES = ("cancel", "replay", "revive", "revive", "mark_expired", "archive", "run_now", "resubmit")
ENDINGS = (*["ok"] * 12, "fail", "fail", "fail", "retry", "reschedule", "defer", "give in")


def make(seed: int) -> Plan:
    """Draw the plan of a seed: a limit, small constants, and a scene."""
    chance = Random(f"features {seed}")
    concurrency, rate = chance.choice([(1, None), (1, None), (2, None), (2, "2/s"), (None, "1/s")])
    constants = {
        "small join": chance.choice([1, 2, 8]),
        "join reads": chance.choice([1, 2, 200]),
        "few blocked": 0 if seed % 4 < 2 else 20,
        "paced join": 2 if seed % 7 == 0 else 8,
        "tasks per key": 2,
        "confirm": chance.choice([2, 10, 60]),
    }
    plan = Plan(
        seed,
        (),
        calm_at=CALM_AT,
        large=chance.choice([32, *[64 * 1024] * 5]),
        limited=chance.choice([("job",), ("job", "mail")]),
        concurrency=concurrency,
        rate=rate,
        recheck=15.0,
        constants=constants,
        **chance.choice([{}, {}, {}, {"page": 3, "kept": 4}]),
    )
    if seed % (4 * len(SCENES)) == 28:  # rarely, since it takes long
        return _long_waits(plan, chance)
    return SCENES[seed % len(SCENES)](plan, chance)


def _anything(plan: Plan, chance: Random) -> Plan:
    """Anybody does anything."""
    submits = [_submit(chance, at) for at in _times(chance, 5, 0, 8)]
    actors = [_client(chance, "producer", submits), _operator(chance), *_workers(chance, 2)]
    if chance.random() < 0.2:
        actors.append(Actor("sweeper", "sweeper", poll=10.0))
    return _troubled(plan, chance, actors)


def _lapses(plan: Plan, chance: Random) -> Plan:
    """Workers lose their leases while they hold slots that others want."""
    submits = [_job(0.1, chance.choice([0.5, 2.0, 6.0]), count=n) for n in (1, 1, 2)]
    producer = _client(chance, "producer", [*submits, _job(0.1, needs=(0, 2))])
    workers = [evolve(each, lease=6.0, poll=2.0) for each in _workers(chance, 2)]
    kinds = ("pause_before", "pause_after", "die_after")
    fates = [
        Fate(each.name, chance.randint(10, 35), chance.choice(kinds), chance.uniform(6, 9))
        for each in workers[: chance.randint(1, 2)]
    ]
    if chance.random() < 0.6:  # a heartbeat comes late, while a write is under way
        write = chance.choice(["put tasks", "put tasks", "put limits"])
        fates = [
            Fate("worker-0", 2, "slow", chance.uniform(5, 6.5), "put workers"),
            Fate("worker-0", chance.choice([1, 1, 2]), "slow", chance.uniform(8, 9), write),
        ]
        workers[1] = evolve(workers[1], begins=chance.uniform(4, 7))
    plan = evolve(plan, concurrency=plan.concurrency or 1)
    return evolve(plan, actors=(producer, *workers), fates=tuple(fates))


def _rates(plan: Plan, chance: Random) -> Plan:
    """Short tasks come faster than their rate."""
    rate, count = chance.choice([("8/s", 5), ("3/s", 4), ("1/s", 2), ("20/m", 2)])
    submits = [_job(at, chance.choice([0, 0, 0.7]), count=count) for at in _times(chance, 2, 0, 2)]
    producer = _client(chance, "producer", [*submits, _job(3, needs=(0, -1))])
    plan = evolve(plan, rate=rate, concurrency=chance.choice([None, None, 2]))
    if chance.random() < 0.5:  # its starts grow old
        pause = Fate("worker-0", 1, "pause_after", chance.uniform(0.5, 3), "put limits")
        plan = evolve(plan, fates=(pause,))
    return _troubled(plan, chance, [producer, *_workers(chance, chance.randint(2, 3))])


def _joins(plan: Plan, chance: Random) -> Plan:
    """A join is submitted while its parts end, and a part that has failed is replayed."""
    parts = [
        _job(0, seconds, chance.choice(["ok", "fail"]), customers=name)
        for name, seconds in (("a", 0.2), ("b", 1.0), ("c", 10.0))
    ]
    policy = chance.choice(["cancel", "run"])
    at = round(chance.uniform(0.5, 2), 3)
    join = _job(at, needs=tuple(chance.sample(range(3), 3)), policy=policy)
    replays = [Act(at, "replay", which=chance.randrange(3)) for at in _times(chance, 2, 3, 7)]
    workers = [evolve(each, threads=3) for each in _workers(chance, chance.randint(1, 2))]
    producer = _client(chance, "producer", [*parts, join, *replays])
    if chance.random() < 0.3:  # a part is cancelled at about the time when it is marked
        acts = (_job(0, delay=5.0), _job(0, delay=10.0), _job(at, needs=(1, 0)))
        cancel = Act(at + chance.uniform(-0.1, 0.1), "cancel")
        clients = evolve(producer, acts=acts), _client(chance, "canceller", [cancel])
        return evolve(plan, actors=(*clients, workers[0]), large=32)  # so the submit takes longer
    return _troubled(plan, chance, [producer, *workers])


def _replays(plan: Plan, chance: Random) -> Plan:
    """The root of a graph is replayed with its dependents, while its failure still spreads."""
    graph = [_job(0, ending=chance.choice(ENDINGS), delay=8.0)]
    graph += [_job(0, needs=(-1, chance.randrange(n + 1))) for n in range(3)]
    revive = Act(4 + chance.choice([0.5, 2]) * chance.random(), "revive")
    actors = [
        _client(chance, "producer", graph),
        _client(chance, "canceller", [Act(3.8, "run_now"), Act(4, "cancel")]),
        _client(chance, "operator", [revive, Act(7, "revive")]),
        *(evolve(each, begins=5.0) for each in _workers(chance, 1)),
    ]
    plan = _troubled(plan, chance, actors)
    slow = Fate("canceller", chance.randint(8, 23), "slow", chance.uniform(0.5, 3))
    return evolve(plan, fates=(*plan.fates, slow))


def _keys(plan: Plan, chance: Random) -> Plan:
    """Unique tasks wait and are waited for, while newer ones displace them."""

    def unique(at: float) -> Act:
        needs = (chance.randrange(9),) if chance.random() < 0.3 else ()
        conflict = "return" if needs else chance.choice(["return", "replace", "debounce"])
        return _job(at, 0.3, chance.choice(ENDINGS), key="a", needs=needs, on_conflict=conflict)

    dependents = [
        evolve(_submit(chance, at), needs=(chance.randrange(3),), key=key, on_conflict="return")
        for at, key in zip(_times(chance, 2, 1, 8), (None, "b"), strict=True)
    ]
    actors = [
        _client(chance, "producer-0", [unique(2.0 * n) for n in range(5)]),
        _client(chance, "producer-1", dependents),
        _operator(chance),
        *(evolve(each, poll=1.0) for each in _workers(chance, 1)),
    ]
    return _troubled(plan, chance, actors)


def _prunes(plan: Plan, chance: Random) -> Plan:
    """A day later, old tasks are pruned while others come to need them."""
    day = A_DAY + 100
    before = [
        _job(0, key=chance.choice([None, "a"])),
        _job(0),
        _job(0, ending="fail", needs=(0,)),
        _job(0, needs=(chance.choice([1, 2, 2]),), delay=day + 5, policy="run"),
    ]
    after = [_job(0, key="a"), Act(0, "replay", which=2), _job(0, needs=(chance.randrange(3),))]
    actors = [
        _client(chance, "producer", before),
        _client(chance, "held", [_job(7, needs=(chance.randrange(2),))]),
        evolve(_workers(chance, 1)[0], name="early", begins=2.0, stops=6.0),
        _client(chance, "pruner", [Act(day + 0.5, "prune")]),
        *(
            _client(chance, f"operator-{n}", [evolve(act, at=day + chance.uniform(0, 3))])
            for n, act in enumerate(after)
        ),
        evolve(_workers(chance, 1)[0], begins=day + chance.uniform(0, 4)),
    ]
    fates = (
        Fate("held", chance.randint(2, 6), chance.choice(["pause_before", "pause_after"]), day),
        Fate("pruner", 1, "slow", chance.uniform(0, 3), "delete ready"),
        Fate("pruner", 1, "pause_after", chance.uniform(0, 2), "list tasks"),
        Fate(f"operator-{chance.randint(1, 2)}", 1, "slow", chance.uniform(0, 3), "put ready"),
    )
    # A payload counts as an orphan if its submit is suspended for a day in its last request.
    plan = evolve(plan, large=64 * 1024)
    return evolve(plan, actors=tuple(actors), fates=fates, calm_at=day + CALM_AT)


def _stops(plan: Plan, chance: Random) -> Plan:
    """A worker stops, or serves another type, while it has slots that a peer wants."""
    submits = [
        _job(0, chance.choice([2.0, 16.0]), customers="b"),
        _job(0, 2.0, count=3),
        _job(0, task_type="mail"),
        _job(0, needs=(1,)),
    ]
    first, second = _workers(chance, 2)
    if plan.constants["confirm"] == 2:  # soon enough to get in line
        workers = evolve(first, types=("job",)), evolve(second, types=("mail",), begins=1.5)
        actors = (_client(chance, "producer", submits[1:]), *workers)
        return evolve(plan, actors=actors, limited=("job", "mail"), concurrency=1)
    first = evolve(first, stops=chance.uniform(1, 9), grace=chance.choice([1.0, 30.0]), lease=6.0)
    workers = evolve(first, threads=2, types=("job",)), evolve(second, begins=1.5)
    return _troubled(plan, chance, [_client(chance, "producer", submits), *workers])


def _lost_answers(plan: Plan, chance: Random) -> Plan:
    """Several calls in a row fail, so that slots are unknown and wakes are lost."""
    submits = [_job(0, 0.5, count=2), _job(0, 0.5, needs=(0,)), _job(0, needs=(1, 2))]
    workers, fates = _workers(chance, 2), []
    for worker in workers:
        first = chance.randint(6, 30)
        calls = range(first, first + chance.randint(2, 9))
        fates += [Fate(worker.name, n, chance.choice(AWAY), chance.uniform(0, 1)) for n in calls]
    if chance.random() < 0.4:  # it fails to give back a slot that only its peer has a use for
        submits = [_job(0), _job(0, task_type="mail", needs=(0,), delay=4.0)]
        fates = [Fate("worker-0", 2, chance.choice(["full", *AWAY]), 1.0, "put limits")]
        workers = [evolve(workers[0], types=("job",)), evolve(workers[1], begins=2.0)]
        plan = evolve(plan, limited=("job", "mail"), concurrency=1)
    return evolve(plan, actors=(_client(chance, "producer", submits), *workers), fates=tuple(fates))


def _long_waits(plan: Plan, chance: Random) -> Plan:
    """A sweeper watches a delayed dependency by the index, and the word of its end is lost."""
    at = round(chance.uniform(22, 38), 3)
    dies = Fate("operator", 1, "die_after", among="put tasks")
    what, *fates = chance.choice(
        [
            (chance.choice(["cancel", "mark_expired"]), dies),
            ("run_now", dies, Fate("worker-1", 2, "die_after", among="put tasks")),
            ("run_now", Fate("worker-1", 2, "refused", among="get tasks")),
        ]
    )
    chain = [_job(0, delay=200.0), _job(0, needs=(0,)), _job(0, needs=(1,), policy="run")]
    first, second = _workers(chance, 2)
    actors = (
        _client(chance, "producer", chain),
        _client(chance, "operator", [Act(at, what)]),
        evolve(first, sweeps=True, poll=5.0),
    )
    if what == "run_now":
        actors += (evolve(second, sweeps=True, begins=at + 0.5, stops=at + 8),)
    constants = {**plan.constants, "few blocked": 0, "gets per list": 1}
    return evolve(plan, actors=actors, fates=tuple(fates), calm_at=at + 10, constants=constants)


SCENES = (_anything, _lapses, _rates, _joins, _replays, _keys, _prunes, _stops, _lost_answers)
"""Their number is odd, since odd seeds share commits."""


def _job(at: float, seconds: float = 0.1, ending: str = "ok", *, count: int = 1, **more) -> Act:
    script = ((ending, seconds), ("ok", seconds if ending == "ok" else 6.0))
    script = script[:1] + script if more.get("needs") else script  # an unblock counts as a step
    return Act(round(at, 3), "submit", scripts=count * (script,), **{"customers": "a"} | more)


def _submit(chance: Random, at: float) -> Act:
    endings = chance.choices(ENDINGS, k=chance.choice([1, 1, 1, 3]))
    return Act(
        at,
        chance.choice(["submit", "submit_many"]),
        scripts=tuple(2 * ((each, chance.choice([0.0, 0.3, 2.0])),) for each in endings),
        ttl=chance.choice([None, None, None, 4.0]),
        delay=chance.choice([None, None, 6.0]),
        retries=chance.choice([0, 2]),
        task_type=chance.choice(["job", "job", "mail"]),
        customers=chance.choice(["a", "a", "b", "ab"]),
        needs=tuple(chance.sample(range(9), chance.choice([0, 1, 1, 3]))),
        policy=chance.choice(["cancel", "cancel", "run"]),
    )


def _times(chance: Random, count: int, begin: float, end: float) -> list[float]:
    return sorted(round(chance.uniform(begin, end), 3) for _ in range(count))


def _client(chance: Random, name: str, acts: Iterable[Act]) -> Actor:
    has_code = chance.random() < 0.7
    return Actor(name, "operator", acts=tuple(acts), has_code=has_code, **draw_clock(chance))


def _operator(chance: Random) -> Actor:
    times = _times(chance, 4, 1, 12)
    acts = [Act(at, chance.choice(CHANGES), which=chance.randrange(9)) for at in times]
    return _client(chance, "operator", acts)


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


def _troubled(plan: Plan, chance: Random, actors: list[Actor]) -> Plan:
    often = chance.choice([0.0, 0.01, 0.04])
    fates = tuple(fate for actor in actors for fate in _fates(chance, actor, often))
    return evolve(plan, actors=tuple(actors), fates=plan.fates + fates)


def _fates(chance: Random, actor: Actor, often: float) -> Iterator[Fate]:
    is_hit = False
    for call in range(2, 80):
        kinds = AWAY if is_hit else tuple(SPANS)
        if is_hit := chance.random() < (0.4 if is_hit else often):
            kind = chance.choice(kinds)
            least, most = SPANS[kind]
            yield Fate(actor.name, call, kind, round(chance.uniform(least, min(most, 18)), 3))
