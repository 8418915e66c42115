"""Apply the rule that divides the tests into quick, long and heavy. See CONTRIBUTING.md."""

from collections import defaultdict
from pathlib import Path

import pytest

from tests.support.marks import covering

TESTS = Path(__file__).parents[2]

LONG_DIRECTORIES = ("compare", "fleet", "integration", "released", "scripts", "typed", "windows")

SERVERS = {"mariadb", "mortal", "postgres", "seaweed"}
"""A test names these either as a fixture or as the value of a parameter."""

LONG_FIXTURES = {*SERVERS, "process", "window"}

LONG_TIMEOUT_SECONDS = 1800
"""This only ends a test that hangs. A tighter limit would fail tests on a busy machine."""


def pytest_ignore_collect(collection_path, config):
    """Keep `make test` from importing the long directories, whose tools it doesn't install."""
    if config.option.markexpr == "not long" and _is_in_long_directory(collection_path):
        return True
    return None


@pytest.hookimpl(tryfirst=True)  # before `-m` selects by these marks
def pytest_collection_modifyitems(items):
    _mark_repeats_as_heavy(items)
    long_files = set(filter(_is_in_long_directory, {item.path for item in items}))
    for item in items:
        if item.path in long_files or _has_long_fixture(item) or item.get_closest_marker("heavy"):
            item.add_marker(pytest.mark.long)
        if item.get_closest_marker("long"):
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_SECONDS))
    # The longest tests start first, or one of them would finish the run alone.
    items.sort(key=lambda item: not item.nodeid.startswith("tests/integration/"))


def _mark_repeats_as_heavy(items):
    """For tests marked `each_value_once`, leave in CI only enough cases to try every value."""
    cases_by_test = defaultdict(dict)
    for item in items:
        if item.get_closest_marker("each_value_once") and not item.get_closest_marker("heavy"):
            values = {(name, repr(value)) for name, value in _parameters(item).items()}
            if not values:
                raise pytest.UsageError(f"{item.nodeid}: each_value_once needs parameters.")
            cases_by_test[item.function][item] = values
    for cases in cases_by_test.values():
        for item in cases.keys() - covering(cases):
            item.add_marker(pytest.mark.heavy)


def _is_in_long_directory(path):
    return any(path.is_relative_to(TESTS / name) for name in LONG_DIRECTORIES)


def _parameters(item):
    return item.callspec.params if hasattr(item, "callspec") else {}


def _has_long_fixture(item):
    parameters = _parameters(item)
    fixtures = set(item.fixturenames) - parameters.keys()
    values = {each for each in parameters.values() if isinstance(each, str)}
    return bool(fixtures & LONG_FIXTURES or values & SERVERS)
