"""Marks for single cases of a test."""

import pytest


def heavy(*values, **options):
    """Leave a case to `make test-heavy`, since a cheaper case of its test runs in CI."""
    return pytest.param(*values, marks=pytest.mark.heavy, **options)
