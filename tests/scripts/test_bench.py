"""The benchmarks run, and tell what they have measured."""

import json
import os
import runpy
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from attrs import astuple

from scripts.bench import overdue, site, urgent
from scripts.bench.figures import Aim, Beside, Figure, at_least, at_most
from scripts.bench.race import PROGRAMS, Contestant
from scripts.bench.report import console, show
from scripts.bench.settings import FAR_AWAY_MS

ROOT = Path(__file__).parents[2]

Bench = Callable[..., object]


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> Bench:
    """Run the benchmarks' script in this process; return its exit code."""
    monkeypatch.setattr(sys, "path", [*sys.path])

    def run(*arguments: str) -> object:
        monkeypatch.setattr(sys, "argv", ["bench", *arguments])
        with pytest.raises(SystemExit) as end:
            runpy.run_path(str(ROOT / "scripts/bench/__main__.py"), run_name="__main__")
        return end.value.code

    return run


@pytest.mark.heavy
def test_a_group_is_measured_and_stdout_holds_json_alone(
    bench: Bench, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(overdue, "measure", lambda _: ())  # it would install huey

    assert bench("scale", "--json", "--runs=2", "--part=0.0001") == 0

    found = json.loads(capfd.readouterr().out)
    assert {"Python", "cores", "platform", "SQLite", "buquet", "boto3"} <= found["machine"].keys()
    figures = {figure["what"]: figure for figure in found["groups"]["scale"]}
    last = figures["the last 50: CPU time"]
    assert (len(last["runs"]), last["aim"], last["is_met"]) == (2, "≤ 2", last["value"] <= 2)
    assert [each["how"] for each in last["beside"]] == ["among 500", "among 5,000"]


@pytest.mark.heavy
def test_the_postgres_group_times_polls_and_workers_under_load(
    bench: Bench, capfd: pytest.CaptureFixture[str]
) -> None:
    assert bench("postgres", "--json", "--runs=1", "--part=0.01") == 0

    figures = json.loads(capfd.readouterr().out)["groups"]["postgres"]
    values = {figure["what"]: figure["value"] for figure in figures}
    assert values["a poll after 1,000 tasks and a vacuum"] > 0
    assert values["a poll after 1,000 tasks in an open transaction"] > 0
    assert values["backlog-far: throughput"] > 0
    assert values["traffic: start latency, p50"] > 0


@pytest.mark.heavy
@pytest.mark.parametrize("start", [overdue.start_sweep, overdue.start_worker])
def test_overdue_benchmark_marks_all_tasks_and_reports_every_metric(start, tmp_path: Path) -> None:
    overdue.store_backlog(tmp_path / "backlog.db", 20)

    measured = overdue.catch_up(start, tmp_path / "backlog.db", 20)

    assert min(astuple(measured)) > 0


@pytest.mark.heavy
def test_site_benchmark_runs_all_tasks_and_reports_every_metric() -> None:
    figures = site.buquet_in(ROOT, "working tree").run(20)

    assert all(figures[name] > 0 for name in site.METRICS)


@pytest.mark.long
def test_site_benchmark_imports_the_package_that_it_is_given(tmp_path: Path) -> None:
    (tmp_path / "buquet").mkdir()
    (tmp_path / "buquet/__init__.py").write_text("raise SystemExit('the given package')")

    with pytest.raises(RuntimeError, match="the given package"):
        site.buquet_in(tmp_path, "release").run(20)


@pytest.mark.long
def test_site_benchmark_refuses_to_fall_back_on_the_installed_package(tmp_path: Path) -> None:
    with pytest.raises(RuntimeError, match="Expected the package in"):
        site.buquet_in(tmp_path, "release").run(20)


def run_with_site(code: str, folder: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", f"import run_site; from run_site import *; {code}"],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": os.pathsep.join([str(ROOT), str(PROGRAMS)])},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.heavy
def test_site_benchmark_fails_if_the_backlog_runs_out(tmp_path: Path) -> None:
    ran = run_with_site("BusySite(Buquet, 'store', 8, backlog=1).run(0.1)", tmp_path)

    assert "ran out too early" in ran.stderr


@pytest.mark.heavy
def test_site_benchmark_waits_for_slow_workers_to_be_busy(tmp_path: Path) -> None:
    code = """run_site.BUSY_TASK_SECONDS = 0.5
site = BusySite(Buquet, 'store', 4, backlog=150).run(0.01)
assert count_until(site.ended, min(site.sent))"""

    ran = run_with_site(code, tmp_path)

    assert ran.returncode == 0, ran.stderr


@pytest.mark.heavy
def test_other_customers_tasks_all_start_and_report_their_latency() -> None:
    ours = urgent.buquet("--backlog=900", "--takes=0.3", "--settling=0", "--fair")

    figures = ours.run(3)

    assert 0 < figures["p50"] <= figures["p95"]


def test_deadlines_are_measured_alone_by_name(
    bench: Bench, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(urgent, "install", lambda *_: (Path(sys.executable), "3.6"))
    monkeypatch.setattr(Contestant, "run", lambda *_: {"met": 100, "bulk": 36})

    assert bench("urgent.deadlines", "--runs", "3", "--json") == 0

    figures = json.loads(capsys.readouterr().out)["groups"]["urgent.deadlines"]
    assert [figure["runs"] for figure in figures] == [[100] * 3, [36] * 3]


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("options", "met"),
    [
        pytest.param(["--backlog=1", "--ttl=100"], 100, id="free threads"),
        pytest.param(["--backlog=8", "--ttl=1", "--priority=-1"], 0, id="no free thread"),
    ],
)
def test_only_a_task_that_starts_has_met_its_deadline(options: list[str], met: int) -> None:
    ours = urgent.buquet("--takes=1000", "--settling=0", *options)

    figures = ours.run(2)

    assert (figures["met"], figures["bulk"]) == (met, 0)


def test_a_table_shows_which_aims_are_met_and_fits_80_columns(
    capsys: pytest.CaptureFixture[str],
) -> None:
    rival = Beside(who="rival", how="at its best", version="2.1", unit="tasks/s", runs=(100, 300))
    fast = Figure(what="submit", unit="x", runs=(3, 4), aim=at_least(2), beside=(rival,))
    slow = Figure(what="drain of a great many tasks", unit="x", runs=(1,), aim=at_least(2))

    show(console(), {"Python": "3.13"}, {"sqlite": [fast, slow]})

    lines = capsys.readouterr().out.splitlines()
    rows = [" ".join(line.split()) for line in lines]
    assert "submit 3.5 x 3 to 4 ≥ 2 met" in rows
    assert "rival, at its best 200 tasks/s 100 to 300" in rows
    assert "drain of a great many tasks 1 x 1 to 1 ≥ 2 missed" in rows
    assert rows[-1] == "Measured with Python 3.13, rival 2.1."
    assert max(map(len, lines)) <= 80


def test_default_s3_latency_matches_the_benchmark_targets(
    bench: Bench, capsys: pytest.CaptureFixture[str]
) -> None:
    bench("--help")

    assert f"each request to S3 takes; {FAR_AWAY_MS}," in " ".join(capsys.readouterr().out.split())


def test_a_group_that_is_not_there_is_refused(
    bench: Bench, capsys: pytest.CaptureFixture[str]
) -> None:
    assert bench("nonsense") == 2
    assert "there is no group nonsense" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("aim", "is_met"), [(at_least(2), True), (at_least(3), False), (at_most(2), True)]
)
def test_the_median_decides_whether_an_aim_is_met(aim: Aim, is_met: bool) -> None:
    figure = Figure(what="submit", unit="x", runs=(1, 9, 2), aim=aim)

    assert (figure.value, figure.is_met) == (2, is_met)


def test_a_figure_without_runs_is_refused() -> None:
    with pytest.raises(ValueError, match="a run at least"):
        Figure(what="submit", unit="x", runs=())


@pytest.mark.heavy
def test_celery_app_is_timed_on_each_store_beside_the_release_and_redis(
    bench: Bench, capfd: pytest.CaptureFixture[str]
) -> None:
    assert bench("celery.slow", "--json", "--runs=1", "--part=0.05") == 0

    figures = json.loads(capfd.readouterr().out)["groups"]["celery.slow"]
    rates = [figure for figure in figures if figure["unit"] == "calls/s"]
    assert [figure["what"].partition(":")[0] for figure in rates] == ["SQLite", "PostgreSQL"]
    assert all(each["value"] > 0 for figure in rates for each in (figure, *figure["beside"]))
