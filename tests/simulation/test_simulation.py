"""Whatever happens in whatever order, G1 to G8 and the rules of the index hold."""

from __future__ import annotations

import hashlib
import json
import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.simulation import feature_plans
from tests.simulation.feature_mutations import FEATURE_MUTATIONS
from tests.simulation.mutations import MUTATIONS, Mutation, mutated
from tests.simulation.plan import SPANS, Plan, make
from tests.simulation.progress_mutations import PROGRESS_MUTATIONS
from tests.simulation.run import Outcome, run, run_seed
from tests.simulation.shrink import shrink

REPO = Path(__file__).parents[2]
KEPT = sorted((Path(__file__).parent / "kept").glob("*.json"))
SEEDS = 300
AT_A_TIME = 25
LOOKED_AT = (6, 9, 18, 34, 37, 43, 44, 48, 73)
"""Seeds that take a second or two, and see every kind of trouble between them."""

FOUND_AT: dict[str, int] = json.loads((Path(__file__).parent / "found_at.json").read_text("utf-8"))
"""A seed that has found each planted fault. If it no longer does, the fault is looked for from the
first seed on, which takes longer."""

DIGEST = """
import hashlib, sys
from tests.simulation.run import run_seed
print(hashlib.sha256("\\n".join(run_seed(int(sys.argv[1])).trace).encode()).hexdigest())
"""


@pytest.mark.heavy
@pytest.mark.parametrize("first", range(0, SEEDS, AT_A_TIME))
def test_every_guarantee_holds(first: int) -> None:
    for seed in range(first, first + AT_A_TIME):
        assert run_seed(seed).violation is None, f"python -m tests.simulation --first {seed}"


@pytest.mark.parametrize(
    "seeds", [range(36), pytest.param(range(36, 150), marks=pytest.mark.long)], ids=str
)
def test_limits_and_dependencies_are_exercised_and_hold(seeds: range) -> None:
    seen: Counter[str] = Counter()
    for seed in seeds:
        outcome = run_seed(seed, "features")
        assert outcome.violation is None, f"python -m tests.simulation --features --first {seed}"
        seen += outcome.counts

    assert seen.keys() >= {"limited starts", "evictions", "unblocks", "cascades", "replayed"}


@pytest.mark.parametrize(
    "seeds", [range(20), pytest.param(range(20, 120), marks=pytest.mark.long)], ids=str
)
def test_tasks_start_when_they_can_and_by_priority(seeds: range) -> None:
    seen: Counter[str] = Counter()
    for seed in seeds:
        outcome = run_seed(seed, "progress")
        assert outcome.violation is None, f"python -m tests.simulation --progress --first {seed}"
        seen += outcome.counts

    assert seen.keys() >= {"limited starts", "expiries", "unblocks", "starts after a pause"}


@pytest.mark.parametrize("path", KEPT, ids=lambda path: path.stem)
def test_what_once_broke_a_guarantee_no_longer_does(path: Path) -> None:
    assert run(Plan.from_json(path.read_text())).violation is None


@pytest.mark.parametrize("seed", [17, pytest.param(3, marks=pytest.mark.long)])
def test_a_seed_gives_the_same_run_in_any_process(seed: int) -> None:
    here = hashlib.sha256("\n".join(run_seed(seed).trace).encode()).hexdigest()

    found = [_run("-c", DIGEST, str(seed), hash_seed=hash_seed) for hash_seed in ("1", "2")]

    assert [each.stdout.strip() for each in found] == [here, here]


def test_a_plan_that_was_written_down_is_the_same_when_it_is_read() -> None:
    plans = [draw(seed) for draw in (make, feature_plans.make) for seed in range(9)]

    assert [Plan.from_json(plan.to_json()) for plan in plans] == plans


def test_a_few_seeds_see_trouble_of_every_kind_and_every_guarantee_holds() -> None:
    outcomes = [run_seed(seed) for seed in LOOKED_AT]

    seen = {line.split()[-3] for each in outcomes for line in each.trace if line.endswith(" s")}
    events = {line.split()[3] for each in outcomes for line in each.trace if " task " in line}

    assert [each.violation for each in outcomes if each.violation is not None] == []
    assert seen == {*SPANS, "full"}
    assert events >= {"created", "claimed", "completed", "retried", "rescheduled", "released"}
    assert events >= {"recovered", "expired", "failed", "cancelled", "replayed", "archived"}
    assert events >= {"replaced", "deleted"}


def test_what_breaks_a_guarantee_is_shown_with_as_little_as_it_takes() -> None:
    def breaks(plan: Plan) -> Outcome:
        """A run that goes wrong if there are a worker and a sweeper."""
        kinds = {actor.kind for actor in plan.actors}
        is_wrong = kinds >= {"worker", "sweeper"}
        return Outcome(plan, "G2: lost" if is_wrong else None, (), 0, 0)

    seed = next(seed for seed in range(99) if breaks(make(seed)).violation)

    least = shrink(breaks(make(seed)), run=breaks).plan

    assert sorted(actor.kind for actor in least.actors) == ["sweeper", "worker"]
    assert least.fates == ()


def look_for(mutation: Mutation, first: int, seeds: int) -> int | None:
    """Return the first seed that finds a planted fault; None if none does."""
    # A pool would go on with the seeds that it has begun, and the first few mostly suffice.
    which = ["--first", str(first), "--seeds", str(seeds), "--processes", "1"]
    if mutation.family == "progress":
        which += ["--progress"]
    if mutation.family == "features":  # stay in the scene of the first seed
        which += ["--features", "--step", str(len(feature_plans.SCENES))]
    ran = _run("-m", "tests.simulation", "--mutation", mutation.name, *which, "--quick")
    assert ran.returncode in (0, 1), ran.stderr
    found = re.match(rf"seed (\d+): {mutation.breaks}: ", ran.stdout)
    assert (found is None) == (ran.returncode == 0), ran.stdout + ran.stderr
    return int(found[1]) if found else None


@pytest.mark.parametrize("mutation", MUTATIONS[::12], ids=lambda mutation: mutation.name)
def test_a_planted_fault_is_found(mutation: Mutation) -> None:
    remembered = FOUND_AT.get(mutation.name)

    is_found = remembered is not None and look_for(mutation, remembered, 1) is not None

    assert is_found or look_for(mutation, 0, mutation.within) is not None


@pytest.mark.heavy
@pytest.mark.timeout(600)
@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_a_planted_fault_is_found_by_who_knows_only_about_where(mutation: Mutation) -> None:
    nearby = max(FOUND_AT.get(mutation.name, 0) - 2, 0)

    assert look_for(mutation, nearby, mutation.within) is not None


@pytest.mark.heavy
@pytest.mark.parametrize(
    "mutation", FEATURE_MUTATIONS + PROGRESS_MUTATIONS, ids=lambda mutation: mutation.name
)
def test_a_planted_fault_of_limits_dependencies_or_progress_is_found(mutation: Mutation) -> None:
    assert look_for(mutation, FOUND_AT[mutation.name], mutation.within) is not None


def test_every_fault_can_be_planted() -> None:
    for mutation in (*MUTATIONS, *FEATURE_MUTATIONS, *PROGRESS_MUTATIONS):
        path = REPO / "buquet" / f"{mutation.module.replace('.', '/')}.py"
        assert mutated(path, mutation) != path.read_text()


def test_a_fault_that_can_no_longer_be_planted_is_reported(tmp_path: Path) -> None:
    (tmp_path / "module.py").write_text("nothing of the kind")

    with pytest.raises(LookupError, match="0 times"):
        mutated(tmp_path / "module.py", MUTATIONS[0])


def _run(*arguments: str, hash_seed: str = "0") -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *arguments],
        check=False,
        cwd=REPO,
        env=os.environ | {"PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(REPO)},
        capture_output=True,
        text=True,
        timeout=570,
    )
