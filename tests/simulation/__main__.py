"""Run many seeds; the first that breaks a guarantee is shrunk and shown.

python -m tests.simulation --seeds 20000
python -m tests.simulation --seeds 20000 --features
python -m tests.simulation --seeds 20000 --progress
python -m tests.simulation --keep tests/simulation/kept --first 1234 --seeds 1
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from tests.simulation.feature_mutations import FEATURE_MUTATIONS
from tests.simulation.mutations import MUTATIONS, plant
from tests.simulation.progress_mutations import PROGRESS_MUTATIONS

STUCK_AFTER = 4.0
"""Real seconds after which a thread is reported that goes round without end, as some faults have
it."""


def main() -> int:
    """Do what the command line asks for; 1 if a guarantee was broken."""
    asked = _parser().parse_args()
    if asked.mutation is not None:
        _plant(asked.mutation)
    begun = time.perf_counter()
    calls = tasks = count = failed = 0
    seen: Counter[str] = Counter()
    seeds = range(asked.first, asked.first + asked.seeds * asked.step, asked.step)
    for outcome in _outcomes(seeds, asked.processes, asked.family):
        seen += outcome.counts
        count, calls, tasks = count + 1, calls + outcome.calls, tasks + outcome.tasks
        if outcome.violation is not None:
            print(f"seed {outcome.plan.seed}: {outcome.violation}", flush=True)
            failed += 1
            if asked.all:
                continue
            if not asked.quick:
                _show(outcome, asked.keep, asked.family)
            return 1
    seconds = time.perf_counter() - begun
    print(
        f"{count:,} seeds, {tasks:,} tasks, {calls:,} calls to the store in {seconds:.0f} s: "
        + (f"{failed:,} failed." if failed else "every guarantee held.")
    )
    print(", ".join(f"{number:,} {name}" for name, number in seen.most_common()))
    return int(failed > 0)


def _plant(name: str) -> None:
    plant(
        next(
            each
            for each in (*MUTATIONS, *FEATURE_MUTATIONS, *PROGRESS_MUTATIONS)
            if each.name == name
        )
    )
    from tests.simulation import engine  # which imports what the fault is in

    engine.STUCK_AFTER = STUCK_AFTER


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--seeds", type=int, default=1000, help="how many")
    parser.add_argument("--first", type=int, default=0, help="the first of them")
    parser.add_argument("--step", type=int, default=1, help="from one seed to the next")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1)
    for family, text in (
        ("features", "short plans that all use Limit and depends_on"),
        ("progress", "short plans that check progress and order"),
    ):
        parser.add_argument(
            f"--{family}", action="store_const", dest="family", const=family, help=text
        )
    parser.set_defaults(family="seed")
    parser.add_argument("--all", action="store_true", help="list every failing seed, unshrunk")
    parser.add_argument("--mutation", help="plant this fault first")
    parser.add_argument("--quick", action="store_true", help="do not look for a smaller plan")
    parser.add_argument("--keep", type=Path, help="write the smaller plan into this folder")
    return parser


def _outcomes(seeds: range, processes: int, family: str) -> Iterator:
    from tests.simulation.run import run_seed

    run = partial(run_seed, family=family)
    if processes == 1:
        yield from map(run, seeds)
        return
    # Only a fork inherits a planted fault, and it is not the default on macOS or Python 3.14.
    with ProcessPoolExecutor(processes, get_context("fork")) as pool:
        try:
            yield from pool.map(run, seeds, chunksize=5)
        finally:
            pool.shutdown(cancel_futures=True)


def _show(outcome, keep: Path | None, family: str) -> None:
    from tests.simulation.shrink import shrink

    print("Looking for a smaller plan …", file=sys.stderr)
    least = shrink(outcome)
    print(least.violation, "", *least.trace, sep="\n")
    print(least.plan.to_json())
    if keep is not None:
        keep.mkdir(parents=True, exist_ok=True)
        path = keep / f"{family}-{least.plan.seed}.json"
        path.write_text(least.plan.to_json())
        print(f"Kept as {path}.", file=sys.stderr)


if __name__ == "__main__":
    sys.exit(main())
