"""Run many seeds; the first that breaks a guarantee is shrunk and shown.

python -m tests.simulation --seeds 20000
python -m tests.simulation --seeds 20000 --features
python -m tests.simulation --seeds 20000 --progress
python -m tests.simulation --seeds 20000 --prompt
python -m tests.simulation --keep tests/simulation/kept --first 1234 --seeds 1
python -m tests.simulation --fault "strays are left" --first 10 --seeds 1
python -m tests.simulation --renew
"""

import argparse
import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from functools import partial
from pathlib import Path

from tests.simulation.faults import FAULTS
from tests.simulation.run import Outcome, run_seed
from tests.simulation.seeds import PATH, renew, run_planted
from tests.simulation.shrink import shrink


def main(arguments: list[str] | None = None) -> int:
    """Do what the command line asks for; 1 if a guarantee was broken, or a fault is not found."""
    asked = _parser().parse_args(arguments)
    return _renew(asked) if asked.renew else _simulate(asked)


def _renew(asked: argparse.Namespace) -> int:
    missing = renew(partial(_run_each, processes=asked.processes), asked.seeds, asked.renew)
    for name in missing:
        print(f"No seed finds: {name}")
    print(
        "See with --fault what the runs do instead. Aim a plan at it, or give it a direct test."
        if missing
        else f"All seeds in {asked.renew} work."
    )
    return int(bool(missing))


def _simulate(asked: argparse.Namespace) -> int:
    fault = FAULTS.get(asked.fault)
    family = fault.family if fault else asked.family
    run = partial(run_planted, fault.name) if fault else partial(run_seed, family=family)
    begun = time.perf_counter()
    calls = tasks = count = failed = 0
    seen: Counter[str] = Counter()
    seeds = range(asked.first, asked.first + (asked.seeds or 1000) * asked.step, asked.step)
    for outcome in _run_each(run, seeds, asked.processes):
        seen += outcome.counts
        count, calls, tasks = count + 1, calls + outcome.calls, tasks + outcome.tasks
        if outcome.violation is not None:
            print(f"seed {outcome.plan.seed}: {outcome.violation}", flush=True)
            failed += 1
            if asked.all:
                continue
            if not asked.quick:
                with fault.planted() if fault else nullcontext():
                    _show(outcome, asked.keep, family)
            return 1
    seconds = time.perf_counter() - begun
    print(
        f"{count:,} seeds, {tasks:,} tasks, {calls:,} calls to the store in {seconds:.0f} s: "
        + (f"{failed:,} failed." if failed else "every guarantee held.")
    )
    print(", ".join(f"{number:,} {name}" for name, number in seen.most_common()))
    return int(failed > 0)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--seeds", type=int, help="how many; 1000 by default, or more to renew")
    parser.add_argument("--first", type=int, default=0, help="the first of them")
    parser.add_argument("--step", type=int, default=1, help="from one seed to the next")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1)
    for family, text in (
        ("features", "short plans that all use Limit and depends_on"),
        ("progress", "short plans that check progress and order"),
        ("prompt", "quiet plans that check when tasks start and expire"),
        ("resume", "plans whose handlers report progress, and resume"),
        ("forget", "plans in which most tasks have forget_input"),
        ("journal", "plans in which the journal's requests are slow, fail or are denied"),
        ("tenants", "plans whose workers take turns among tenants"),
        ("recovery", "plans with overdue backlogs, and workers that die and are replaced"),
        ("groups", "plans on a store like PostgreSQL, whose groups and notifications go wrong"),
        ("shared", "plans whose batches are written by the app's own transactions"),
        ("ordered", "plans whose tasks have order keys"),
        ("options", "plans whose producers leave options to the functions"),
        ("deploys", "plans in which deploys add and remove a schedule"),
        ("outbox", "plans whose calls wait in an outbox, and are also carried out by relays"),
        ("busy", "plans in which an operator changes a batch that keeps retrying"),
        ("hooks", "plans in which only workers have one of the hooks"),
    ):
        parser.add_argument(
            f"--{family}", action="store_const", dest="family", const=family, help=text
        )
    parser.set_defaults(family="seed")
    parser.add_argument("--all", action="store_true", help="list every failing seed, unshrunk")
    parser.add_argument(
        "--fault", choices=FAULTS, metavar="NAME", help="plant this fault, and run its family"
    )
    parser.add_argument(
        "--renew",
        nargs="?",
        type=Path,
        const=PATH,
        metavar="FILE",
        help="replace the remembered seeds that no longer work",
    )
    parser.add_argument("--quick", action="store_true", help="do not look for a smaller plan")
    parser.add_argument("--keep", type=Path, help="write the smaller plan into this folder")
    return parser


def _run_each(run: Callable, seeds: range, processes: int) -> Iterator:
    if processes == 1:
        yield from map(run, seeds)
        return
    with ProcessPoolExecutor(processes) as pool:
        try:
            yield from pool.map(run, seeds, chunksize=5)
        finally:
            pool.shutdown(cancel_futures=True)


def _show(outcome: Outcome, keep: Path | None, family: str) -> None:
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
