"""Marks for single cases of a test."""

import pytest


def heavy(*values, **options):
    """Leave a case to `make test-heavy`, since a cheaper case of its test runs in CI."""
    return pytest.param(*values, marks=pytest.mark.heavy, **options)


def covering(values_by_case):
    """Choose a few cases that have all the values between them. Earlier cases win ties."""
    untried, chosen = set().union(*values_by_case.values()), []
    while untried:
        chosen.append(max(values_by_case, key=lambda case: len(values_by_case[case] & untried)))
        untried -= values_by_case[chosen[-1]]
    return chosen
