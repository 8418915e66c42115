import pytest

from buquet import Registry, connect


@pytest.fixture
def tasks():
    registry = Registry()
    registry.bind(connect("memory:"))
    return registry
