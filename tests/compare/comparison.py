"""Runs a plan on two versions of the package, and decides which figures are worse."""

import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from functools import cache, partial
from multiprocessing import get_context
from pathlib import Path
from statistics import median

FACTOR = 1.5
SLACK = {
    "missed deadlines": 5,
    "start latency": 3,
    "hook delay": 5,
    "cost": 0.001,
    "innocent failures": 0,
    "duplicate tasks": 0,
    "events out of order": 0,
    "catch-up time": 10,
    "backlog time": 1,
    "chain time": 10,
    "dependent wait": 10,
    "peak memory": 100,
    # A kill costs anything from none to all of a group's tasks, so allow for half a group.
    "repeated tasks": 16,
    "skipped hooks": 16,
    "failure hook delay": 5,
    # On S3, parallel claims let up to about twenty tasks pass an older one.
    "overtaking": 50,
}
"""A figure is worse if it exceeds `FACTOR` times the other figure, plus this."""

RUN_COUNTS = (1, 3, 5)
"""A deployment at the edge of its capacity can differ by chance. So while the median of a figure is
worse, the plan is repeated with more network seeds."""


@contextmanager
def runner_for(package):
    """Yield a function that runs plans with the `buquet` that is in the directory `package`.

    Every version runs on the working tree's simulator, because an older simulator would silently
    ignore the faults that it doesn't know.
    """
    with ProcessPoolExecutor(mp_context=get_context("spawn")) as processes:

        @cache
        def run(plan, network_seed):
            return processes.submit(_run_in_child, package, plan, network_seed).result()

        yield run


def _run_in_child(package, plan, network_seed):
    if "buquet" not in sys.modules:
        sys.path.insert(0, str(package))
    import buquet
    from tests.compare import deployment

    assert Path(buquet.__file__).parents[1].samefile(package), "The wrong buquet was imported."
    return deployment.run(plan, network_seed)


def find_regressions(plan, run_old, run_new):
    """Describe each figure that is worse on the new version than on the old one."""
    figures = [(phase, name) for phase, names in run_new(plan, 0).items() for name in names]
    return worse_figures(figures, partial(run_old, plan), partial(run_new, plan))


def find_lasting_trouble(plan, run):
    """Describe each figure that is still worse after the incidents than it is without them."""
    # The cost is left out, because catching up takes requests.
    figures = [("after", name) for name in run(plan, 0)["after"] if name != "cost"]
    calm_plan = plan.without_passing_incidents()
    return worse_figures(figures, partial(run, calm_plan), partial(run, plan))


def worse_figures(figures, old_run, new_run):
    """Describe the figures that are repeatably worse. Each run is a function of a network seed."""
    descriptions = []
    for phase, name in figures:
        if new_run(0)[phase][name] <= SLACK[name]:  # this often saves the other run
            continue
        for count in RUN_COUNTS:
            old = median(old_run(seed)[phase][name] for seed in range(count))
            new = median(new_run(seed)[phase][name] for seed in range(count))
            if new <= FACTOR * old + SLACK[name]:
                break
        else:
            descriptions.append(f"{name} ({phase}): {old} -> {new}")
    return descriptions
