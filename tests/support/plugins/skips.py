"""With STRICT_SKIPS=1 a skip fails, so that a missing program can't hide tests."""

import os
from collections.abc import Generator
from importlib.util import find_spec

import pytest

IS_STRICT = os.environ.get("STRICT_SKIPS") == "1"

Report = pytest.TestReport | pytest.CollectReport


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("celery_sites") and not find_spec("django_celery_beat"):
        pytest.skip("This environment lacks the group celery-sites: run `make test-floors`.")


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
