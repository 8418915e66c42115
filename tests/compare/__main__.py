"""Compare the working tree with an earlier commit, in random deployments and incidents."""

import argparse
import os
import random
import shlex
import subprocess
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from tempfile import TemporaryDirectory

from tests.compare.comparison import find_lasting_trouble, find_regressions, runner_for
from tests.compare.plans import STORES, draw_all
from tests.released import RELEASES
from tests.released.code import ROOT, unpack

DEFAULT_SEED_COUNT = 72
OLDEST_BASE = "f10c27e3"


def main(arguments=None, package=ROOT):
    """Print the seeds that have findings, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.compare", description=__doc__)
    parser.add_argument("--base", default=RELEASES[-1], help="a commit (default: the last release)")
    parser.add_argument("--seeds", type=int, default=DEFAULT_SEED_COUNT, help="how many to run")
    parser.add_argument("--first", type=int, default=random.randrange(10**7), help="the first seed")
    parser.add_argument("--store", choices=STORES, help="run every seed on this store")
    options = parser.parse_args(arguments)
    if options.seeds < 1:
        parser.error("The number of seeds must be at least 1.")
    with TemporaryDirectory(prefix="buquet-base-") as folder:
        try:
            base = unpack(options.base, folder)
        except subprocess.CalledProcessError:
            parser.error(f"Can't read {options.base!r}. Check the name, or fetch the full history.")
        if _is_before(options.base, OLDEST_BASE):
            parser.error(f"The simulator can't run commits before release 0.8 ({OLDEST_BASE}).")
        seeds = range(options.first, options.first + options.seeds)
        with runner_for(base) as run_old, runner_for(package) as run_new:
            return report(seeds, options.base, partial(check_plan, run_old, run_new), options.store)


def _is_before(commit, other):
    command = ["git", "merge-base", "--is-ancestor", commit, f"{other}~"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode == 0


def check_plan(run_old, run_new, plan):
    """Return a plan's regressions, and its trouble that outlasts the incident."""
    try:
        return find_regressions(plan, run_old, run_new), find_lasting_trouble(plan, run_new)
    except Exception:  # noqa: BLE001 -- a crash is a finding, and the other seeds must still run
        return [f"a run crashed.\n{traceback.format_exc()}"], []


def report(seeds, commit, check, store=None):
    print(f"Comparing with {commit} from seed {seeds[0]} on. Only findings are shown.", flush=True)
    worse_seeds = set()
    lasting_seeds = set()
    plans = draw_all(seeds, store)
    command = f"make compare BASE={shlex.quote(commit)}"
    if store:
        command += f" STORE={store}"
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        for plan, (regressions, lasting_trouble) in zip(plans, pool.map(check, plans), strict=True):
            if regressions:
                worse_seeds.add(plan.seed)
            if lasting_trouble:
                lasting_seeds.add(plan.seed)
            lines = [f"WORSE: {each}" for each in regressions]
            lines += [f"Outlasts the incident: {each}" for each in lasting_trouble]
            if lines:
                repeat = f"Repeat: {command} FIRST={plan.seed} SEEDS=1"
                print(f"\nSeed {plan.seed}: {plan}", *lines, repeat, sep="\n  ", flush=True)
    print(f"\nSeeds that are worse than on {commit}: {len(worse_seeds)} of {len(seeds)}.")
    print(f"Seeds with trouble that outlasts its incident: {len(lasting_seeds)}.")
    return 1 if worse_seeds else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
