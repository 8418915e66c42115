"""Plans that mix all reasons for a task to wait, for the rules of progress and order."""

from random import Random
from string import ascii_letters

from attrs import evolve

from tests.simulation.plan import SPANS, Act, Actor, Fate, Plan, draw_clock

TYPES = ("job", "mail", "render", "plain")
"""`job` has a shared limit, which `mail` may share. `render` may have a limit per process."""

LIMITS = [*[(1, None)] * 3, (2, None), (2, "2/s"), (None, "40/m"), (None, "1/h")]


def make(seed: int) -> Plan:
    """Draw the plan of a seed: a backlog, and a mix of tasks that arrive beside it."""
    chance = Random(f"progress {seed}")
    concurrency, rate = chance.choice(LIMITS)
    page, kept = chance.choice([(3, 3), (4, 4), (4, 8), (1000, 3), (1000, 5000)])
    scene = chance.choice([_many_keys, *[_long_batch, _singles] * 3, None, None])
    if scene is _many_keys:
        page, kept, rate = 4, 2, chance.choice(["1/h", "1/h", "1/h", "10/m"])
    workers = [_worker(chance, n) for n in range(chance.choice([1, 1, 1, 2, 2, 3]))]
    fates = []
    if chance.random() < 0.1:
        kinds = chance.sample(list(SPANS), 2)
        fates = [Fate(chance.choice(workers).name, chance.randint(8, 40), k, 1.0) for k in kinds]
    times = sorted(round(chance.uniform(0.5, 5), 2) for _ in range(chance.randint(1, 3)))
    acts = scene(chance) if scene else []
    if acts and chance.random() < 0.5:  # an urgent rival for the same threads and limit
        rival = evolve(acts[0], at=0.5, scripts=_tasks(1, 0.1), priority=100)
        acts.append(evolve(rival, ttl=chance.choice([None, 7.0])))
    acts += [_arrival(chance, at) for at in times]
    acts.sort(key=lambda act: act.at)
    producer = Actor("producer", "producer", acts=tuple(acts), has_code=chance.random() < 0.85)
    return Plan(
        seed,
        (evolve(producer, types=TYPES), *_operators(chance), *workers),
        () if rate == "1/h" else tuple(fates),  # a write without an answer may spend the one start
        page=page,
        kept=kept,
        limited=chance.choice([("job",), ("job", "mail")]),
        concurrency=concurrency,
        rate=rate,
        recheck=15.0,
        constants={"small join": chance.choice([1, 8])},
        store=chance.choice(["s3", "sqlite"]),
        checks_progress=True,
    )


def _tasks(count: int, seconds: float, ending: str = "ok") -> tuple:
    return (((ending, seconds),),) * count


def _many_keys(chance: Random) -> list[Act]:
    """More keys than the table holds, each with more tasks than its rate lets start."""
    keys = ascii_letters[: chance.choice([6, 14, 16])]
    act = Act(0, "submit_many", _tasks(len(keys), 0), customers=keys)
    unrelated = Act(4, "submit", _tasks(1, 0), task_type="plain", customers="a")
    return [*[evolve(act, ttl=chance.choice([None, None, None, 8.0]))] * 3, unrelated]


def _long_batch(chance: Random) -> list[Act]:
    """One batch that keeps a thread or a slot busy for longer than the bounds."""
    tasks = _tasks(*chance.choice([(5, 1.5), (7, 0.9), (8, 0.5)]))
    return [Act(0, "submit", tasks, task_type=chance.choice(["job"] * 4 + [*TYPES]), customers="a")]


def _singles(chance: Random) -> list[Act]:
    """More batches of one kind than the table holds."""
    act = evolve(_arrival(chance, 0), scripts=_tasks(1, chance.choice([0.1, 1.5, 2.5])))
    return [evolve(act, priority=chance.choice([0, 0, 5]))] * chance.randint(4, 8)


def _arrival(chance: Random, at: float) -> Act:
    ending = chance.choice([*["ok"] * 9, "fail", "retry", "reschedule"])
    return Act(
        at,
        "submit",
        _tasks(chance.choice([1, 1, 1, 3]), chance.choice([0, 0.1, 1.0]), ending),
        task_type=chance.choice(["job", *TYPES]),
        customers=chance.choice("aaabZ"),
        priority=chance.choice([-5, 0, 0, 0, 5, 100]),
        ttl=chance.choice([None, None, None, 3.0, 7.0, 600.0]),
        delay=chance.choice([*[None] * 5, 3.0]),
        needs=tuple(chance.sample(range(30), chance.choice([0, 0, 0, 0, 1, 2]))),
        policy=chance.choice(["cancel", "run"]),
    )


def _operators(chance: Random) -> list[Actor]:
    if chance.random() < 0.7:
        return []
    at, which = round(chance.uniform(0, 3), 2), chance.choice([0, 1, 1, 1])
    pause = Act(at, "pause", which=which, task_type=chance.choice(TYPES))
    acts = (pause, evolve(pause, at=at + chance.choice([3, 6]), what="resume"))
    return [Actor("operator", "operator", acts=acts[: chance.choice([1, 2, 2])])]


def _worker(chance: Random, number: int) -> Actor:
    concurrency, rate = chance.choice([(1, None), (1, None), (None, "1/s"), (None, "2/h")])
    return Actor(
        f"worker-{number}",
        "worker",
        begins=chance.choice([0.0, 0.0, 2.0]),
        threads=chance.choice([1, 2, 3]),
        lease=9.0,
        poll=chance.choice([1.0, 1.0, 2.0]),
        types=TYPES
        if chance.random() < (0.5 if number else 0.9)
        else tuple(chance.sample(TYPES, 2)),
        concurrency=concurrency,
        rate=rate,
        **draw_clock(chance),
    )
