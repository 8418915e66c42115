"""Draws a deployment and its incidents from a seed."""

import random
from typing import NamedTuple

LASTING_SLOWDOWN = "lasting slowdown"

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
)


class Plan(NamedTuple):
    """A deployment, its traffic, and what goes wrong."""

    incidents: tuple = ()
    store: str = "aws"
    """A profile of the simulated cloud, `sqlite`, or one of the stores with a capacity."""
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
    ttl: float = 10
    delay: float = 0.3
    """How many seconds a slowdown adds to each request."""
    shares_machine: bool = False
    """Whether the workers run on one machine, where they notice each other's crashes."""
    seed: int = 0
    """The seed of the traffic."""

    def without_passing_incidents(self):
        """Return the plan with the same timing and traffic, in which only a slowdown remains."""
        names = (name if name == LASTING_SLOWDOWN else "nothing" for name in self.incidents)
        return self._replace(incidents=tuple(names))

    def __str__(self):
        workers = "bursts" if self.has_bursts else "workers"
        return (
            f"{' and '.join(self.incidents)} on {self.store}; "
            f"{workers} with {'+'.join(map(str, self.threads))} threads; rate={self.rate}, "
            f"ttl={self.ttl}, background={self.background}, feature={self.feature}"
        )


def draw(seed):
    """Return the plan for a seed. Consecutive seeds go through all kinds of incident."""
    chance = random.Random(seed)
    choice = chance.choice
    first = INCIDENTS[seed % len(INCIDENTS)]
    second = choice([name for name in INCIDENTS if name != first])
    return Plan(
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
