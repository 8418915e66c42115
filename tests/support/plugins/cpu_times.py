"""With `--durations=N`, also list the N directories and files that took the most CPU time.

A child process counts for the test that waits for its end, so the time of a shared server goes to
the last test that ran before it stopped.
"""

import os
from collections import Counter
from itertools import chain

import pytest

STARTED_AT = pytest.StashKey[float]()


def _cpu_seconds():
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


def pytest_runtest_protocol(item):
    item.stash[STARTED_AT] = _cpu_seconds()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if call.when == "teardown" and STARTED_AT in item.stash:
        report.cpu_seconds = _cpu_seconds() - item.stash[STARTED_AT]
    return report


def pytest_terminal_summary(terminalreporter, config):
    if config.option.durations is None:
        return
    by_directory, by_file = Counter(), Counter()
    for report in chain(*terminalreporter.stats.values()):
        if hasattr(report, "cpu_seconds"):
            file = report.nodeid.partition("::")[0]
            by_directory["/".join(file.split("/")[:2])] += report.cpu_seconds
            by_file[file] += report.cpu_seconds
    for name, totals in {"directory": by_directory, "file": by_file}.items():
        terminalreporter.section(f"CPU time by {name}, of {totals.total():.0f} s")
        for path, seconds in totals.most_common(config.option.durations or None):
            terminalreporter.write_line(f"{seconds:7.1f} s  {path}")
