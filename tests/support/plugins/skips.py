"""With STRICT_SKIPS=1 a skip fails, so that a missing program can't hide tests."""

import os
from collections.abc import Generator

import pytest

IS_STRICT = os.environ.get("STRICT_SKIPS") == "1"

Report = pytest.TestReport | pytest.CollectReport


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, Report, Report]:
    return _checked((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, Report, Report]:
    return _checked((yield))


def _checked(report: Report) -> Report:
    if IS_STRICT and report.skipped and not hasattr(report, "wasxfail"):
        _, _, reason = report.longrepr
        report.outcome = "failed"
        report.longrepr = f"Unexpected skip: {reason.removeprefix('Skipped: ')}"
    return report
