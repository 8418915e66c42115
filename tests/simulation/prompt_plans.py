"""Plans whose workers poll and sweep rarely, so that a missed signal shows."""

from collections.abc import Iterable
from random import Random

from attrs import evolve

from tests.simulation.doorbell_plans import RINGS, draw_fate
from tests.simulation.plan import Act, Actor, Fate, Plan, draw_clock

TYPES = ("job", "plain", "mail")
"""`job` has a shared limit. Nobody has a handler for `orphan`."""


def make(seed: int) -> Plan:
    """Draw the plan of a seed: a fleet, and a scene."""
    chance = Random(f"prompt {seed}")
    poll = chance.choice([3.0, 4.0])
    workers = tuple(
        Actor(
            f"worker-{n}",
            "worker",
            threads=chance.choice([1, 2]),
            lease=60.0,
            poll=poll,
            types=TYPES,
            **draw_clock(chance),
        )
        for n in range(chance.choice([1, 1, 2, 3]))
    )
    store = chance.choice(["s3", "s3", "s3", "sqlite"])
    plan = Plan(seed, workers, limited=("job",), concurrency=1, store=store, checks_progress=True)
    if seed % (4 * len(SCENES)) == 16:
        return _newcomers(plan, chance)
    if seed % (4 * len(SCENES)) == 14:
        return _timed_pauses(plan, chance)
    if seed % (4 * len(SCENES)) in (6, 11):
        return _switches(plan, chance)
    if seed % (4 * len(SCENES)) in (4, 9, 19):
        return _busy_day(plan, chance)
    return SCENES[seed % len(SCENES)](plan, chance)


def _trickle(plan: Plan, chance: Random) -> Plan:
    """Tasks arrive one by one, some of them for later, and some in a burst that gets a cover."""
    acts = []
    for at in _times(chance, 3, plan.workers[0].poll + 2):
        delay = chance.choice([None, None, 2.0, 7.0, 12.0])
        acts.append(_task(at, chance.choice(["ok", "ok", "retry", "reschedule"]), delay=delay))
    if chance.random() < 0.5:
        at = acts[-1].at + 5
        acts += [_task(at := at + chance.uniform(0.2, 1.2)) for _ in range(chance.randint(3, 7))]
    return _with(plan, _client(chance, "producer", acts))


def _newcomers(plan: Plan, chance: Random) -> Plan:
    """One worker is busy, and processes that know the time only roughly submit a task each."""
    first = evolve(plan.workers[0], threads=1)
    workers = first, *(plan.workers[1:] or [evolve(first, name="peer")])
    acts = [_task(0.5, seconds=20), *map(_task, _times(chance, 3, 5))]
    clients = (_client(chance, f"producer-{n}", [act]) for n, act in enumerate(acts))
    return evolve(plan, actors=(*clients, *workers), store="s3")


def _second_writes(plan: Plan, chance: Random) -> Plan:
    """A task is replayed, brought forward, unblocked or retried by another than its next worker."""
    first, *others = plan.workers
    at = chance.uniform(10, 14)
    acts = chance.choice(
        [
            [_task(1, "fail"), Act(at, "replay")],
            [_task(1, delay=9000.0), Act(at, "run_now")],
            [_task(1, delay=9000.0), _task(2, needs=(0,), policy="run"), Act(at, "cancel")],
            [_task(1, seconds=at, task_type="mail"), _task(4, needs=(0,))],
        ]
    )
    if acts[0].task_type == "mail":
        others = [evolve(each, types=("plain",)) for each in others or [evolve(first, name="peer")]]
        plan = evolve(plan, actors=(evolve(first, types=("mail",)), *others))
    elif chance.random() < 0.4:  # a worker stops, and leaves a retry or gives its task back
        overtime = chance.choice([0, first.grace])
        acts = [_task(0.5, "retry", at + overtime)]
        leaver = evolve(first, name="leaver", stops=at - 2, resumes=bool(overtime))
        plan = evolve(plan, actors=(leaver, *(evolve(each, begins=3.0) for each in plan.workers)))
    return _with(plan, _client(chance, "producer", acts))


def _silence(plan: Plan, chance: Random) -> Plan:
    """A producer never rings, or its first ring goes wrong. One of the workers may be busy."""
    poll = plan.workers[0].poll
    plan = evolve(plan, store="s3")
    times = [chance.uniform(1.5, 3) * poll, chance.uniform(7.5, 10) * poll]
    if len(plan.workers) > 1 and chance.random() < 0.5:
        plan = evolve(plan, actors=tuple(evolve(each, threads=1) for each in plan.workers))
        plan = _with(plan, _client(chance, "hog", [_task(0.5, seconds=12 * poll)]))
    producer = _client(chance, "producer", map(_task, times))
    if chance.random() < 0.5:
        rights = chance.choice([{"doorbell": False}, {"denied": ("get", "put")}])
        return _with(plan, evolve(producer, **rights))
    fate = draw_fate(chance, producer.name, 1, chance.choice([*RINGS, *["ahead", "damaged"] * 4]))
    producer = evolve(producer, denied=chance.choice([(), ("get",)]))
    return evolve(_with(plan, producer), fates=(fate,))


def _deadlines(plan: Plan, chance: Random) -> Plan:
    """Tasks wait for a thread, a limit, a dependency, a handler or a pause until they are late."""
    workers = list(plan.workers)
    is_busy = chance.random() < 0.6
    threads = sum(each.threads for each in workers) if is_busy else 0
    acts = [_task(0.5, seconds=24, task_type="job"), *[_task(0.5, seconds=24)] * threads]
    holds = [{"task_type": "job"}, {"needs": (0,)}, {"task_type": "orphan"}, {"task_type": "mail"}]
    for at in sorted(chance.uniform(2, 8) for _ in range(chance.randint(2, 4))):
        act = _task(at, ttl=chance.uniform(1, 6), **chance.choice(holds + [{}] * is_busy))
        acts.append(evolve(act, scripts=act.scripts * chance.choice([1, 1, 2]), ttl_step=3.0))
    if len(workers) > 1 and chance.random() < 0.7:
        how = chance.choice(["stops", "dies"])
        workers[0] = evolve(workers[0], **{how: round(chance.uniform(4, 9), 3)})
    elif len(workers) > 1:
        workers[0] = evolve(workers[0], **chance.choice([{"sweeps": False}, {"types": ("plain",)}]))
    pause = Act(0, "pause", which=1, task_type="mail")
    plan = evolve(plan, actors=tuple(evolve(each, begins=0.4) for each in workers))
    plan = evolve(plan, store=chance.choice(["s3", "sqlite"]))
    return _with(plan, _client(chance, "producer", [pause, *acts]))


def _switches(plan: Plan, chance: Random) -> Plan:
    """Between two heartbeats, running tasks are cancelled, or a type is paused and resumed."""
    plan = evolve(plan, actors=tuple(evolve(each, threads=2) for each in plan.workers))
    at = round(chance.uniform(4, 7), 3)
    if chance.random() < 0.4:
        busy = [_task(1, seconds=at + 5, task_type="mail")] * chance.randint(0, 1)
        resume = Act(at + chance.uniform(6, 8), "resume")
        # With a long lease, no heartbeat comes in time to make up for a missed resume.
        workers = (evolve(each, lease=90.0, reads_pauses=resume.at + 0.1) for each in plan.workers)
        plan = evolve(plan, actors=tuple(workers))
        return _with(
            plan, _client(chance, "producer", [*busy, Act(at, "pause"), _task(at + 4), resume])
        )
    kind = chance.choice([None, None, None, "refused", "late", "slow", "die_before"])
    tasks = [_task(0.5, "give in", 34 if kind else 13)] * 2
    canceller = _client(chance, "canceller", [Act(at, chance.choice(["cancel", "cancel_many"]))])
    fates = [Fate("canceller", n, kind, 15.0, "put control.json") for n in range(1, 6) if kind]
    plan = evolve(plan, fates=tuple(fates), constants={"cancel notes": chance.choice([1, 20])})
    return _with(_with(plan, canceller), _client(chance, "producer", tasks))


def _timed_pauses(plan: Plan, chance: Random) -> Plan:
    """A pause ends between two heartbeats of idle workers. Its author may be dead by then."""
    plan = evolve(plan, actors=tuple(evolve(each, lease=90.0) for each in plan.workers))
    at = round(chance.uniform(2, 5), 3)
    if chance.random() < 0.4:
        return _with(
            plan, _client(chance, "producer", [_task(at, "pause and retry"), _task(at + 4)])
        )
    pause = Act(at, "pause", which=chance.randrange(2), task_type="plain")
    pauses = [evolve(pause, duration=chance.uniform(2, 9)) for _ in range(chance.randint(1, 2))]
    pauser = evolve(_client(chance, "pauser", pauses), dies=chance.choice([None, at + 0.5]))
    return _with(_with(plan, pauser), _client(chance, "producer", [_task(at + 3)]))


def _busy_day(plan: Plan, chance: Random) -> Plan:
    """Higher priorities or near deadlines arrive beside a backlog of single or batched tasks."""
    workers = plan.workers[: chance.choice([1, 1, 2])]
    threads = chance.choice([1, 2, 4]) if len(workers) == 1 else 2
    plan = evolve(plan, actors=tuple(evolve(each, threads=threads) for each in workers))
    threads *= len(workers)
    if chance.random() < 0.5:
        takes = 0.6 * threads
        times = _times(chance, 3, 2) + [chance.uniform(6, 9)] * chance.choice([0, 2])
        urgent = [_task(3 + at, priority=9) for at in sorted(times)]
    else:
        takes = chance.uniform(3, 5)
        seconds = chance.choice([0.1, 0.3]) * threads
        urgent = [_task(5 + n / 8, seconds=seconds, ttl=8.0) for n in range(14)]
    old = _task(0.5, seconds=takes, task_type="mail")
    count = round(14 * threads / takes)
    backlog = chance.choice([[old] * count, [evolve(old, scripts=old.scripts * count)]])
    return _with(plan, _client(chance, "producer", [*backlog, *urgent]))


SCENES = (_trickle, _deadlines, _second_writes, _silence, _deadlines)


def _times(chance: Random, count: int, apart: float) -> list[float]:
    return [apart * (n + 1) + chance.uniform(0, 2) for n in range(count)]


def _task(at: float, ending: str = "ok", seconds: float = 0.1, **more) -> Act:
    script = ((ending, round(seconds, 3)),)
    return Act(round(at, 3), "submit", (script,), **{"task_type": "plain", "customers": "a"} | more)


def _client(chance: Random, name: str, acts: Iterable[Act]) -> Actor:
    return Actor(
        name, "producer", acts=tuple(acts), has_code=True, types=TYPES, **draw_clock(chance)
    )


def _with(plan: Plan, client: Actor) -> Plan:
    return evolve(plan, actors=(client, *plan.actors))
