"""The seeds that tests remember, and how to renew them when a change has shifted the runs."""

import json
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from unittest import mock

from attrs import asdict, define

from buquet.core.keys import DOORBELL
from tests.simulation import engine
from tests.simulation.faults import FAULTS
from tests.simulation.plan import SPANS
from tests.simulation.run import Outcome, run_seed

PATH = Path(__file__).with_name("seeds.json")
RENEW = "Run `python -m tests.simulation --renew` (`make seeds`), and commit seeds.json."

SEARCHED = {
    "seed": 2000,
    "features": 10_000,
    "progress": 10_000,
    "prompt": 2000,
    "resume": 2000,
    "forget": 2000,
    "journal": 2000,
    "tenants": 2000,
    "recovery": 2000,
    "groups": 2000,
    "ordered": 2000,
    "options": 2000,
    "deploys": 2000,
    "shared": 2000,
    "outbox": 2000,
    "busy": 2000,
    "hooks": 2000,
}
"""How many seeds of each family are tried before a fault counts as not found. Any change to the
engine may repeat the search, so a rarer fault needs a plan aimed at it, or a direct test."""

SPINS_FOR = 0.25
"""Seconds of CPU after which a thread is reported, if the planted fault is known to spin."""

TROUBLE = {
    *SPANS,
    "full",
    *("created", "claimed", "completed", "retried", "rescheduled", "released", "recovered"),
    *("expired", "failed", "cancelled", "replayed", "archived", "replaced", "deleted"),
}
"""The fates of store calls and the events of tasks that the sample must see."""


@define
class Seeds:
    """The contents of seeds.json."""

    sample: list[int]
    """A few seeds of the main family that see all `TROUBLE` between them."""
    faults: dict[str, int]
    """A seed that finds each planted fault."""

    @classmethod
    def read(cls, path: Path = PATH) -> Seeds:
        return cls(**json.loads(path.read_text("utf-8")))

    def write(self, path: Path = PATH) -> None:
        path.write_text(json.dumps(asdict(self), indent=2, sort_keys=True) + "\n", "utf-8")


def run_planted(name: str, seed: int) -> Outcome:
    """Run a seed of a fault's family, with that fault planted."""
    fault = FAULTS[name]
    impatience = mock.patch.object(engine, "STUCK_AFTER", SPINS_FOR)
    with fault.planted(), impatience if fault.spins else nullcontext():
        return run_seed(seed, fault.family)


def is_found(name: str, outcome: Outcome) -> bool:
    """Return whether a run has broken the rule that a fault must break."""
    return re.fullmatch(FAULTS[name].breaks, outcome.guarantee) is not None


def trouble_in(outcome: Outcome) -> set[str]:
    """Return the fates of store calls, rings aside, and the events of tasks in a run."""
    calls = (line for line in outcome.trace if DOORBELL not in line)
    fates = {line.split()[-3] for line in calls if line.endswith(" s")}
    return fates | {line.split()[3] for line in outcome.trace if " task " in line}


def renew(
    run_each: Callable[[Callable, range], Iterator], most: int | None = None, path: Path = PATH
) -> list[str]:
    """Keep the seeds that still work, and search for the others. Return what no seed finds.

    Args:
        run_each: a generator like `map`, which may use several processes.
        most: how many seeds to try for each fault, if not as `SEARCHED` says.
        path: the file. It is written after each search, since the next may take long.
    """
    seeds, missing = Seeds.read(path), []
    seeds.faults = {name: seed for name, seed in seeds.faults.items() if name in FAULTS}
    seeds.sample, unseen = _sample([*seeds.sample, *range(most or SEARCHED["seed"])])
    seeds.write(path)
    for name, fault in FAULTS.items():
        if name in seeds.faults and _finds(name, seeds.faults[name]):
            continue
        tried = range(most or SEARCHED[fault.family])
        with closing(run_each(partial(_finds, name), tried)) as results:
            seed = next((seed for seed, finds in enumerate(results) if finds), None)
        if seed is None:
            missing.append(name)
        else:
            seeds.faults[name] = seed
            seeds.write(path)
    return [*sorted(unseen), *missing]


def _finds(name: str, seed: int) -> bool:
    """Return whether a seed breaks a fault's rule with the fault, and no rule without it."""
    try:
        outcome = run_planted(name, seed)
    except Exception:  # noqa: BLE001 -- a fault may crash a run, but then no rule has found it
        return False
    return is_found(name, outcome) and run_seed(seed, FAULTS[name].family).violation is None


def _sample(candidates: Iterable[int]) -> tuple[list[int], set[str]]:
    """Take seeds in turn that see new trouble. Return them, and the trouble that none sees."""
    sample, unseen = [], set(TROUBLE)
    for seed in candidates:
        if new := unseen & trouble_in(run_seed(seed)):
            sample.append(seed)
            unseen -= new
        if not unseen:
            break
    return sample, unseen
