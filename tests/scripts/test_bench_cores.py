"""The `cores` benchmark group."""

import sys
from pathlib import Path

import pytest
from attrs import evolve

from scripts.bench import cores
from scripts.bench.cores_trial import Result, trial
from scripts.bench.settings import Settings


def test_missing_python_skips_the_group_and_says_what_to_install(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("PATH", str(tmp_path))

    figures = list(cores.measure(Settings()))

    assert figures == []
    assert "python-freethreading" in capsys.readouterr().err


def test_ratios_compare_two_threads_with_rows_of_the_same_build(monkeypatch):
    monkeypatch.setattr(cores, "installed", lambda *_: (Path(sys.executable), "1"))
    usual = Result(tasks_per_second=40, rss_mb=90, pss_mb=80, percent_without_gil=100)
    results = {row: [usual] for row in cores.ROWS}
    results[cores.ONE_THREAD] = [evolve(usual, tasks_per_second=20)]
    results[cores.TWO_PROCESSES] = [evolve(usual, rss_mb=225)]

    speed, memory, *_ = cores.figures(results)

    assert (speed.value, speed.is_met) == (2, True)
    assert (memory.value, memory.is_met) == (0.4, True)


@pytest.mark.heavy
@pytest.mark.parametrize("row", [cores.TWO_THREADS, cores.TWO_PROCESSES], ids=lambda row: row.pool)
def test_trial_runs_all_tasks_and_reports_every_metric(row):
    result = trial(row, Path(sys.executable), 10)

    has_gil = getattr(sys, "_is_gil_enabled", lambda: True)()
    assert result.tasks_per_second > 0
    assert result.rss_mb >= result.pss_mb > 0
    assert result.percent_without_gil == (0 if has_gil else 100)
