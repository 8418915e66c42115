"""Check that a test fails when you plant the fault that it is meant to catch.

Use this for faults in cost and order, and for faults that few seeds of the simulation find.
"""

import inspect

import pytest
from attrs import frozen

from tests.simulation.faults.planting import Fault


def caught(name, target, replacement, test, **case):
    """Pair a fault with the test that must fail. `case` selects one of the test's cases."""
    fault = CaughtFault(name, target, replacement, test, case)
    return pytest.param(fault, id=name, marks=pytest.mark.long)


@frozen
class CaughtFault(Fault):
    test: object
    case: dict

    def assert_fails_its_test(self, request, **fixtures):
        """Run the test with this fault. Its fixtures come from `request` unless you pass them."""
        arguments = self._parameters() | fixtures
        assert arguments.items() >= self.case.items(), "The test has no such case."
        for mark in self._marks("usefixtures"):
            for name in mark.args:
                request.getfixturevalue(name)
        for name in inspect.signature(self.test).parameters:
            if name not in arguments:
                arguments[name] = request.getfixturevalue(name)

        with self.planted(), pytest.raises(AssertionError) as failure:
            self.test(**arguments)

        # An assertion within buquet would fail any test, whatever it checks.
        module = failure.traceback[-1].frame.f_globals["__name__"]
        assert module.startswith(("tests.fleet.", self.test.__module__))

    def _parameters(self):
        """Return the first matching case of the test, which is known to pass without the fault."""
        found = {}
        for mark in self._marks("parametrize"):
            names, rows = mark.args
            for row in rows:
                values = getattr(row, "values", [row] if isinstance(names, str) else row)
                case = dict(zip([names] if isinstance(names, str) else names, values, strict=True))
                if all(self.case.get(name, value) == value for name, value in case.items()):
                    found |= case
                    break
        return found

    def _marks(self, name):
        return [mark for mark in getattr(self.test, "pytestmark", ()) if mark.name == name]
