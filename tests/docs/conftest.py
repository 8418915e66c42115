"""Fixtures for the manual's examples."""

import django
import pytest

django.setup()  # some of the modules whose docstrings are read need a Django site


@pytest.fixture(params=["normal", "all"])
def each_lazy_imports_mode(request, monkeypatch):
    """Run a test as usual, and again with every import of its processes lazy."""
    monkeypatch.setenv("PYTHON_LAZY_IMPORTS", request.param)
