"""Draws a deployment and its incidents from a seed."""

import random
from itertools import product
from typing import NamedTuple

LASTING_SLOWDOWN = "lasting slowdown"

CULPRIT_COUNTS = {"crashing task": 1, "crashing tasks": 3}
"""For each of these incidents, how many tasks crash every worker that runs them."""

INCIDENTS = (
    "hang",
    "hang during a read",
    "refusals",
    "slow spell",
    LASTING_SLOWDOWN,
    "suspend",
    "suspend during a read",
    "kill",
    "two kills",
    "deploy",
    "spike",
    "pause",
    "weekend",
    *CULPRIT_COUNTS,
    "slow hook",
)

AIMED_INCIDENTS = (
    "kills during a backlog",
    "kills during hooks",
    "deploy during a backlog",
    "tasks turn slow",
    "long suspect",
)
"""These need a particular deployment, which random choices would rarely produce."""

AIMED_SEED_INTERVAL = 7
"""Every seventh seed has an aimed incident. If this shared a factor with the number of `INCIDENTS`,
those seeds would always displace the same incidents."""

POWER_CUT = "power cut"
"""An aimed incident for SQLite, the only store that lets a power cut undo a commit."""

POWER_CUT_SEED_INTERVAL = 31
"""A default run has at least two such seeds, and at most one of them has another aimed incident."""

LEAK = "leaking tasks"
"""An aimed incident in which workers are replaced again and again, and tasks take UUIDs."""

LEAK_SEED_INTERVAL = 29

TIGHT_BACKLOG = "tight backlog"
"""An aimed incident in which a worker misses deadlines if it drains a backlog too slowly."""

CHAIN_KILLS = "kills during chains"

EXTRA_SEED_INTERVAL = 10
"""Every tenth seed has a second plan, so that these two incidents displace no other plan."""

CELERY_KILLS = "kills during Celery calls"

CELERY_SEED_INTERVAL = 12
"""Every twelfth seed also has this plan, so a default run has each kind of store and machine."""

ORDERED_KILLS = "kills during ordered events"
"""Every twelfth seed has this plan too, halfway between those with Celery calls."""

DATABASES = ("postgres", "postgres-far")
STORES = ("aws", "aws-slow", "sqlite", "queueing", "throttling", *DATABASES)

DATABASE_WORKLOADS = (
    {},
    {"task_seconds": 0.01},
    {"background": "short tasks"},
    {"background": "short tasks", "threads": (32,), "task_seconds": 0.01},
    {"background": "long tasks", "threads": (8, 8), "plain_rate": 2},  # a busy peer
    {"background": "none", "threads": (2, 2), "rate": 12, "task_seconds": 0.5},  # overload
    {"background": "none", "threads": (1,), "rate": 30, "task_seconds": 0.04},  # with short tasks
)
"""The workloads that groups and notifications affect most."""

OTHER_WORKLOADS = (*[{}] * 8, {"background": "short tasks"}, {"background": "short batches"})
"""A backlog of short tasks shows the throughput. It's slow to simulate, so most plans have none."""


class Plan(NamedTuple):
    """A deployment, its traffic, and what goes wrong."""

    incidents: tuple = ()
    store: str = "aws"
    """One of `STORES`."""
    threads: tuple = (8,)
    """The thread count of each worker."""
    has_bursts: bool = False
    """Whether cron runs burst workers and sweeps, instead of workers that keep running."""
    background: str = "none"
    feature: str = "none"
    rate: float = 2
    """How many urgent tasks arrive each second."""
    plain_rate: float = 0.3
    """How many tasks without a deadline arrive each second."""
    task_seconds: float = 0.2
    """How long these tasks take on average."""
    ttl: float = 10
    delay: float = 0.3
    """How many seconds a slowdown adds to each request."""
    shares_machine: bool = False
    """Whether the workers run on one machine, where they notice each other's crashes."""
    crash_after: float = 0.05
    """For how many seconds a culprit or a long suspect runs before its worker crashes."""
    extra_seconds: float = 0
    """How much longer than usual the phase `during` lasts."""
    loses_notifications: bool = False
    """Whether a database's notifications never arrive, as behind a pooler."""
    submits: str = "directly"
    """How the app submits its traffic: `directly`, `on commit`, or through an `outbox`."""
    seed: int = 0
    """The seed of the traffic."""

    def without_passing_incidents(self):
        """Return the plan with the same timing and traffic, in which only a slowdown remains."""
        names = (name if name == LASTING_SLOWDOWN else "nothing" for name in self.incidents)
        return self._replace(incidents=tuple(names))

    def __str__(self):
        workers = "bursts" if self.has_bursts else "workers"
        store = f"{self.store} without notifications" if self.loses_notifications else self.store
        machines = "one machine" if self.shares_machine else "separate machines"
        return (
            f"{' and '.join(self.incidents)} on {store} and {machines}; "
            f"{workers} with {'+'.join(map(str, self.threads))} threads; rate={self.rate}, "
            f"task_seconds={self.task_seconds}, ttl={self.ttl}, "
            f"background={self.background}, feature={self.feature}, submits={self.submits}"
        )


def draw_all(seeds, store=None):
    """Return the plans for these seeds, including the extra plans that some of them have."""
    plans = []
    for seed in seeds:
        plans.append(draw(seed, store))
        if seed % EXTRA_SEED_INTERVAL == 0:
            plans.append(_draw_extra(seed, store))
        if seed % CELERY_SEED_INTERVAL == 0:
            plans.append(_draw_celery_calls(seed, store))
        if seed % CELERY_SEED_INTERVAL == CELERY_SEED_INTERVAL // 2:
            plans.append(_draw_ordered_events(seed, store))
    return plans


def draw(seed, store=None):
    """Return the plan for a seed. Consecutive seeds go through all kinds of incident."""
    if seed % AIMED_SEED_INTERVAL == 0:
        return _draw_aimed(seed, store)
    if seed % POWER_CUT_SEED_INTERVAL == 0:
        return _draw_power_cut(seed, store)
    if seed % LEAK_SEED_INTERVAL == 0:
        return _draw_leak(seed, store)
    plan = _draw_deployment(seed)
    ways = ["directly"] * 4 + ["on commit", "outbox"]
    plan = plan._replace(submits=random.Random(f"submits {seed}").choice(ways))
    chance = random.Random(f"stores {seed}")
    drawn_store = chance.choice(DATABASES) if chance.random() < 1 / 4 else plan.store
    plan = plan._replace(store=store or drawn_store)
    is_database = plan.store in DATABASES
    plan = plan._replace(loses_notifications=is_database and chance.random() < 1 / 4)
    if {"slow hook", *CULPRIT_COUNTS} & set(plan.incidents):  # these need their own workloads
        return plan
    return plan._replace(**chance.choice(DATABASE_WORKLOADS if is_database else OTHER_WORKLOADS))


def _draw_aimed(seed, store):
    """Return a plan with an aimed incident. Each incident runs on a database every other time."""
    choice = random.Random(f"aimed {seed}").choice
    turn = seed // AIMED_SEED_INTERVAL
    round_number, position = divmod(turn, len(AIMED_INCIDENTS))
    incident = AIMED_INCIDENTS[position]
    drawn_store = choice(("sqlite", "sqlite", "aws") if round_number % 2 else DATABASES)
    plan = Plan(incidents=(incident,), store=store or drawn_store, rate=0.5, ttl=30, seed=seed)
    match incident:
        case "kills during a backlog" | "kills during hooks":
            # Replacements start on other machines, so the claims wait for their leases. A lease
            # has 40 to 60 seconds left, so tasks with a longer `ttl` would often survive.
            threads = choice([(8,), (8, 8)])
            return plan._replace(threads=threads, ttl=choice([30, 45]), extra_seconds=20)
        case "tasks turn slow":
            # A thread that had just taken another task would soon be free to call the hooks.
            return plan._replace(rate=0, plain_rate=0)
        case "long suspect":
            # The phase `during` covers the crashes, and over a minute of the last attempt.
            crash_after = choice([2, 10])
            return plan._replace(shares_machine=True, crash_after=crash_after, extra_seconds=100)
    return plan


def _draw_extra(seed, store):
    """Return the tight backlog, or kills during chains on each kind of store and machine."""
    choice = random.Random(f"extra {seed}").choice
    plans = [Plan(incidents=(TIGHT_BACKLOG,), store="postgres-far")]
    for chain_store in ("sqlite", "aws", choice(DATABASES)):
        # The run must outlast a wait for the three-minute check.
        chains = Plan(incidents=(CHAIN_KILLS,), store=chain_store, extra_seconds=180)
        plans += [chains, chains._replace(shares_machine=True)]
    plan = plans[seed // EXTRA_SEED_INTERVAL % len(plans)]
    return plan._replace(store=store or plan.store, rate=0.5, ttl=30, seed=seed)


def _draw_celery_calls(seed, store):
    """Return kills during Celery calls, on workers that have one thread per process."""
    choice = random.Random(f"celery {seed}").choice
    kinds = list(product(("sqlite", "aws", choice(DATABASES)), (False, True)))
    drawn_store, shares_machine = kinds[seed // CELERY_SEED_INTERVAL % len(kinds)]
    return Plan(
        incidents=(CELERY_KILLS,),
        store=store or drawn_store,
        threads=(1,) * choice([3, 4]),
        shares_machine=shares_machine,
        rate=0.5,
        ttl=30,
        extra_seconds=180,  # so that the run outlasts a wait for the three-minute check
        seed=seed,
    )


def _draw_ordered_events(seed, store):
    """Return kills during ordered events, on the same stores and machines as Celery calls."""
    threads = random.Random(f"ordered {seed}").choice([(8,), (4, 4)])
    return _draw_celery_calls(seed, store)._replace(incidents=(ORDERED_KILLS,), threads=threads)


def _draw_power_cut(seed, store):
    """Return a plan with light traffic, because each submit also syncs all earlier commits."""
    choice = random.Random(f"power cut {seed}").choice
    return Plan(
        incidents=(POWER_CUT,),
        store=store or "sqlite",
        threads=(8,),  # with a second worker, a cut sometimes has no effect on the chains
        rate=0.5,
        ttl=choice([60, 90, 120]),
        extra_seconds=120,  # so that the run outlasts a wait for the three-minute check
        seed=seed,
    )


def _draw_leak(seed, store):
    choice = random.Random(f"leak {seed}").choice
    return Plan(
        incidents=(LEAK,),
        store=store or choice(["aws", "sqlite", *DATABASES]),
        threads=choice([(8,), (8, 8)]),
        rate=0.5,
        ttl=choice([10, 30]),
        seed=seed,
    )


def _draw_deployment(seed):
    chance = random.Random(seed)
    choice = chance.choice
    first = INCIDENTS[seed % len(INCIDENTS)]
    second = choice([name for name in INCIDENTS if name != first])
    plan = Plan(
        incidents=(first, second) if chance.random() < 1 / 3 else (first,),
        store=choice(["aws", "aws", "aws", "aws-slow", "sqlite", "queueing", "throttling"]),
        threads=choice([(8,), (8,), (8,), (2, 16), (8, 8), (8, 8), (4, 4, 4), (4,) * 8]),
        has_bursts=chance.random() < 1 / 8,
        background=choice(["none", "import", "long tasks"]),
        feature=choice(["none", "none", "limit", "fair"]),
        rate=choice([0.5, 2, 4]),
        plain_rate=choice([0, 0.3]),
        ttl=choice([10, 15, 30]),
        delay=choice([0.15, 0.3, 0.3, 0.6]),
        shares_machine=choice([False, True]),
        seed=seed,
    )
    if first == "slow hook":  # only a fleet can share the hooks
        plan = plan._replace(threads=choice([(4, 4, 4), (8,) * 4]))
    if first in CULPRIT_COUNTS:  # crashes hurt most without peers, or if cron is the only restart
        has_bursts = choice([False, True])
        plan = plan._replace(
            threads=choice([(1,), (8,), (8,), plan.threads]),
            has_bursts=has_bursts,
            background=choice(["none", "none", plan.background]),
            rate=0.5,
            ttl=30 if has_bursts else plan.ttl,
            shares_machine=chance.random() < 3 / 4,
        )
    if CULPRIT_COUNTS.keys() & plan.incidents:
        # Each of a culprit's four attempts may have to wait for a lease.
        plan = plan._replace(crash_after=choice([0.05, 0.05, 2, 10]), extra_seconds=360)
    return plan
