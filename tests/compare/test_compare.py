"""`make compare` finds a planted regression, and its incidents affect both versions."""

import shutil
from itertools import product

import pytest

from buquet import StoreUnavailable, Worker
from tests.compare import deployment
from tests.compare.__main__ import DEFAULT_SEED_COUNT, main, report
from tests.compare.backlogs import TASKS_IN_DEPLOY, TASKS_IN_TIGHT_BACKLOG
from tests.compare.comparison import find_lasting_trouble, runner_for, worse_figures
from tests.compare.outcomes import Outcomes
from tests.compare.plans import (
    AIMED_INCIDENTS,
    CELERY_KILLS,
    CHAIN_KILLS,
    DATABASES,
    INCIDENTS,
    LEAK,
    ORDERED_KILLS,
    POWER_CUT,
    TIGHT_BACKLOG,
    Plan,
    draw,
    draw_all,
)
from tests.fleet.fleet import new_fleet
from tests.released import RELEASES
from tests.released.code import ROOT, released_package

SMALL_SEED = "5"
"""A seed with one worker and little traffic, which is quick to run."""

POWER_CUT_SEED = 31
"""A power cut in which the chains' deadlines are longer than a lease."""


@pytest.fixture(scope="module")
def last_release():
    return released_package(RELEASES[-1])


@pytest.fixture(scope="module")
def runners(last_release):
    with runner_for(last_release) as run_old, runner_for(ROOT) as run_new:
        # If a test started their processes, a failure would kill them, and fail all later tests.
        for run in (run_old, run_new):
            run(Plan(rate=0.5), 0)
        yield run_old, run_new


@pytest.fixture(scope="module")
def around_large_groups():
    """Yield runners for 0.10, and for 0.11, which claims up to a hundred tasks ahead."""
    with (
        runner_for(released_package("c73faf53")) as run_old,
        runner_for(released_package("066261b7")) as run_new,
    ):
        for run in (run_old, run_new):  # see `runners`
            run(Plan(rate=0.5), 0)
        yield run_old, run_new


@pytest.fixture(scope="module")
def run_0_12():
    """Yield a runner for 0.12, whose backlogs are slow and whose kills stall chains."""
    with runner_for(released_package("aedc7271")) as run:
        run(Plan(rate=0.5), 0)  # see `runners`
        yield run


def default_plans(first_seed):
    return draw_all(range(first_seed, first_seed + DEFAULT_SEED_COUNT))


def copy_package(folder, patch, source=ROOT):
    """Copy a version of the package into a folder, and make it run `patch` when imported."""
    shutil.copytree(source / "buquet", folder / "buquet")
    with (folder / "buquet/__init__.py").open("a") as file:
        file.write(patch)
    return folder


def missing(counts):
    """Return a run that misses so many deadlines with each network seed."""
    return lambda seed: {"after": {"missed deadlines": counts[seed]}}


def test_a_few_seeds_are_no_worse_than_on_the_last_release(last_release, capsys):
    assert main(["--first", "1", "--seeds", "3"]) == 0
    assert "0 of 3" in capsys.readouterr().out


def test_planted_regression_is_printed_with_a_command_to_repeat_it(last_release, tmp_path, capsys):
    patch = "from buquet.worker.run.expiry import Expiry\nExpiry._expire_all = lambda *_: None\n"

    exit_code = main(["--first", SMALL_SEED, "--seeds", "1"], copy_package(tmp_path, patch))

    printed = capsys.readouterr().out
    assert exit_code == 1
    assert "WORSE: hook delay" in printed
    assert f"make compare BASE={RELEASES[-1]} FIRST={SMALL_SEED} SEEDS=1" in printed


def test_every_default_run_has_each_incident_and_each_aimed_one_on_both_kinds_of_store():
    for first_seed in range(0, 10**7, 99_991):
        plans = default_plans(first_seed)
        on_database = {plan.incidents[0] for plan in plans if plan.store in DATABASES}
        elsewhere = {plan.incidents[0] for plan in plans if plan.store not in DATABASES}

        others = {POWER_CUT, LEAK, TIGHT_BACKLOG, CHAIN_KILLS, CELERY_KILLS, ORDERED_KILLS}
        assert on_database | elsewhere == {*INCIDENTS, *AIMED_INCIDENTS, *others}
        assert on_database & elsewhere >= set(AIMED_INCIDENTS)


@pytest.mark.parametrize("incident", [CHAIN_KILLS, CELERY_KILLS, ORDERED_KILLS])
def test_every_default_run_has_these_kills_on_each_kind_of_store_and_machine(incident):
    for first_seed in range(0, 10**7, 99_991):
        plans = [plan for plan in default_plans(first_seed) if incident in plan.incidents]
        kinds = {(plan.store.removesuffix("-far"), plan.shares_machine) for plan in plans}

        assert kinds == set(product(["sqlite", "aws", "postgres"], [False, True]))


@pytest.mark.heavy
def test_tight_backlog_shows_a_worker_with_too_many_round_trips(around_large_groups, run_0_12):
    _, run_0_11 = around_large_groups
    plan = next(plan for plan in default_plans(0) if TIGHT_BACKLOG in plan.incidents)

    old, new = (run(plan, 0)["whole run"]["missed deadlines"] for run in (run_0_11, run_0_12))

    assert old == 0
    assert new > TASKS_IN_TIGHT_BACKLOG / 3


@pytest.mark.parametrize("shares_machine", [False, True])
@pytest.mark.heavy
def test_dependent_wait_shows_chains_that_a_kill_has_stalled(runners, run_0_12, shares_machine):
    plans = (plan for plan in default_plans(0) if CHAIN_KILLS in plan.incidents)
    plan = next(plan for plan in plans if plan.shares_machine == shares_machine)
    _, run = runners

    findings = worse_figures(
        [("whole run", "dependent wait")], lambda _: run(plan, 0), lambda _: run_0_12(plan, 0)
    )

    assert findings


@pytest.mark.parametrize(
    ("incident", "phase", "names"),
    [
        ("kills during a backlog", "whole run", ["missed deadlines", "repeated tasks"]),
        pytest.param(
            "kills during hooks",
            "whole run",
            ["skipped hooks"],
        ),
        ("tasks turn slow", "whole run", ["failure hook delay", "overtaking"]),
        ("long suspect", "after", ["start latency"]),
    ],
)
@pytest.mark.heavy
def test_aimed_incident_finds_a_released_regression(around_large_groups, incident, phase, names):
    plans = (plan for plan in default_plans(0) if plan.store in DATABASES)
    plan = next(plan for plan in plans if plan.incidents == (incident,))
    old, new = (run(plan, 0) for run in around_large_groups)

    findings = worse_figures([(phase, name) for name in names], lambda _: old, lambda _: new)

    assert [finding.partition(" (")[0] for finding in findings] == names


@pytest.mark.heavy
def test_power_cut_shows_dependents_that_are_blocked_again(around_large_groups, tmp_path):
    _, run_old = around_large_groups
    patch = (
        "from buquet.core.commit import Commit\n"
        "Commit.is_claim = property(\n"
        "    lambda commit: {each.event for _, each in commit.revisions} - {'unblocked'}\n"
        "    == {'claimed'}\n"
        ")\n"
    )
    plan = draw(POWER_CUT_SEED)
    with runner_for(copy_package(tmp_path, patch, released_package("066261b7"))) as run_new:
        new = run_new(plan, 0)
    names = ["missed deadlines", "chain time"]

    findings = worse_figures(
        [("whole run", name) for name in names], lambda _: run_old(plan, 0), lambda _: new
    )

    assert [finding.partition(" (")[0] for finding in findings] == names


@pytest.mark.parametrize(
    ("patch", "names"),
    [
        pytest.param(
            "from buquet.client.submit import unique\nunique.key_holder = lambda *_: None\n",
            ["duplicate tasks"],
            id="keys are ignored",
        ),
        pytest.param(
            "from buquet.handlers import tenants\n"
            "tenants.tenant_of_call = lambda *_, **__: tenants.tenant_of_type('all')\n",
            ["start latency"],
            id="queues take no turns",
        ),
        pytest.param(
            "from buquet.worker.scheduler.backlog.ready_queue import ReadyQueue\n"
            "push = ReadyQueue.push\n"
            "ReadyQueue.push = lambda self, candidate, lane, now: (\n"
            "    candidate.tenant and now < candidate.deadline < now + 60\n"
            "    or push(self, candidate, lane, now)\n"
            ")\n",
            ["missed deadlines"],
            id="tenants' urgent tasks are overlooked",
        ),
        pytest.param(
            "from buquet.core import dependencies\n"
            "dependencies._dependents_to_wake = lambda *_: {}\n",
            ["dependent wait"],
            id="joins are not woken",
        ),
    ],
)
@pytest.mark.heavy
def test_celery_calls_show_a_planted_regression(runners, tmp_path, patch, names):
    plans = (plan for plan in default_plans(0) if CELERY_KILLS in plan.incidents)
    plan = next(plan for plan in plans if plan.shares_machine)
    with runner_for(copy_package(tmp_path, patch)) as run_broken:
        broken = run_broken(plan, 0)
    old, new = (run(plan, 0) for run in runners)
    figures = [("whole run", name) for name in new["whole run"]]

    findings = worse_figures(figures, lambda _: old, lambda _: broken)

    assert [finding.partition(" (")[0] for finding in findings] == names
    assert not worse_figures(figures, lambda _: old, lambda _: new)


@pytest.mark.parametrize(
    ("patch", "names"),
    [
        pytest.param(
            "from buquet.ledger import blockers\nblockers.is_blocked = lambda *_: False\n",
            ["events out of order"],
            id="batches don't wait",
        ),
        pytest.param(
            "from buquet.core import dependencies\n"
            "dependencies._dependents_to_wake = lambda *_: {}\n",
            ["chain time", "dependent wait"],
            id="batches are not woken",
        ),
    ],
)
@pytest.mark.heavy
def test_ordered_events_show_a_planted_regression(runners, tmp_path, patch, names):
    plans = (plan for plan in default_plans(0) if ORDERED_KILLS in plan.incidents)
    plan = next(plan for plan in plans if plan.shares_machine)
    with runner_for(copy_package(tmp_path, patch)) as run_broken:
        broken = run_broken(plan, 0)
    old, new = (run(plan, 0) for run in runners)
    figures = [("whole run", name) for name in new["whole run"]]

    # A release whose kills stall chains would hide a lost wake-up.
    findings = worse_figures(figures, lambda _: new, lambda _: broken)

    assert [finding.partition(" (")[0] for finding in findings] == names
    assert not worse_figures(figures, lambda _: old, lambda _: new)


@pytest.mark.heavy
def test_leak_shows_a_worker_that_never_stops_for_its_memory(runners, tmp_path):
    patch = (
        "from buquet.worker.lifetime.memory import MemoryLimit\n"
        "MemoryLimit.describe_excess = lambda self: ''\n"
    )
    plan = Plan(incidents=(LEAK,), store="sqlite", rate=0.5)
    with runner_for(copy_package(tmp_path, patch)) as run_broken:
        broken = run_broken(plan, 0)
    old, new = (run(plan, 0) for run in runners)
    figures = [("whole run", "peak memory")]

    assert worse_figures(figures, lambda _: old, lambda _: broken)
    assert not worse_figures(figures, lambda _: old, lambda _: new)


@pytest.mark.heavy
def test_overtaking_shows_tasks_that_lose_their_place_in_a_deploy(around_large_groups):
    _, run = around_large_groups
    plan = Plan(incidents=("deploy during a backlog",), store="postgres", rate=0.5)

    assert run(plan, 0)["whole run"]["overtaking"] > TASKS_IN_DEPLOY / 2


def test_task_that_expires_after_its_result_was_lost_has_missed_its_deadline():
    with new_fleet() as fleet:
        outcomes = Outcomes(fleet)
        fleet.handler = outcomes.handle
        fleet.start()
        task_ids = [fleet.submit(seconds, ttl=10) for seconds in (0, 30)]
        fleet.run(8)
        fleet.processes[0].die()
        fleet.start()
        fleet.run(120)

        outcomes.read_tasks()

        assert fleet.waits.keys() == set(task_ids)
        assert [outcomes.count_missed([task_id]) for task_id in task_ids] == [0, 1]


def test_only_the_outbox_saves_the_tasks_of_killed_web_processes(runners):
    _, run = runners

    def missed(submits):
        return run(Plan(incidents=("kill",), submits=submits), 0)["during"]["missed deadlines"]

    assert missed("outbox") == 0 < missed("on commit")


def test_worker_that_exits_during_an_outage_is_replaced(monkeypatch):
    def fail_once(*_, **__):
        monkeypatch.undo()
        raise StoreUnavailable("The server doesn't respond.")

    monkeypatch.setattr(Worker, "run", fail_once)

    assert deployment.run(Plan(store="sqlite", rate=0.5))["after"]["missed deadlines"] == 0


@pytest.mark.heavy
def test_backlog_time_shows_the_throughput_of_single_tasks_and_batches_on_s3(runners):
    for run in runners:
        single, batched = (
            run(Plan(background=background, rate=0.5), 0)["before"]["backlog time"]
            for background in ("short tasks", "short batches")
        )

        assert 0 < 5 * batched < single < 99


def test_crash_is_reported_as_a_regression(last_release, tmp_path, capsys):
    assert main(["--seeds", "1"], copy_package(tmp_path, "1 / 0\n")) == 1
    assert "ZeroDivisionError" in capsys.readouterr().out


@pytest.mark.parametrize(
    "arguments", [["--base", "no-such-commit"], ["--base", RELEASES[0]], ["--seeds", "0"]]
)
def test_bad_arguments_are_refused(arguments):
    with pytest.raises(SystemExit, match="2"):
        main(arguments)


@pytest.mark.parametrize(
    ("counts", "findings"),
    [
        pytest.param((40, 30, 10, 10, 35), ["missed deadlines (after): 10 -> 30"], id="repeatable"),
        pytest.param((40, 40, 10, 10, 10), [], id="chance"),
        pytest.param([20] * 5, [], id="within the tolerance"),
    ],
)
def test_only_repeatable_differences_are_reported(counts, findings):
    figures = [("after", "missed deadlines")]

    assert worse_figures(figures, missing([10] * 5), missing(counts)) == findings


def test_lasting_trouble_is_printed_without_failing(capsys):
    def run(plan, _network_seed):
        missed = 30 if "kill" in plan.incidents else 0
        hook_delay = 60 if "lasting slowdown" in plan.incidents else 0
        return {"after": {"missed deadlines": missed, "start latency": 0, "hook delay": hook_delay}}

    trouble = find_lasting_trouble(Plan(incidents=("kill", "lasting slowdown")), run)

    assert trouble == ["missed deadlines (after): 0 -> 30"]
    assert report([1], "main", lambda _: ([], trouble)) == 0
    assert f"Outlasts the incident: {trouble[0]}" in capsys.readouterr().out


@pytest.mark.heavy
@pytest.mark.parametrize("store", ["aws", "sqlite", "postgres"])
@pytest.mark.parametrize("incident", INCIDENTS)
def test_each_incident_affects_both_versions(runners, incident, store):
    # With notifications, an idle worker's replacement takes over too quickly to change a figure.
    background = "import" if incident in ("kill", "two kills", "deploy") else "long tasks"
    plan = Plan(incidents=(incident,), store=store, background=background, rate=0.5)

    for run in runners:
        assert run(plan, 0) != run(plan.without_passing_incidents()._replace(delay=0), 0)


@pytest.mark.heavy
@pytest.mark.parametrize(
    "change", [{"store": "queueing"}, {"store": "throttling"}, {"has_bursts": True}], ids=str
)
def test_capacity_and_bursts_affect_both_versions(runners, change):
    plan = Plan(incidents=("spike",), threads=(32, 32), rate=0.5)

    for run in runners:
        assert run(plan, 0) != run(plan._replace(**change), 0)
