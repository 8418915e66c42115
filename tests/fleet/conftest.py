import pytest

from buquet.worker.scheduler.backlog import table
from tests.fleet.fleet import Fleet, new_fleet


@pytest.fixture
def fleet():
    with new_fleet() as fleet:
        yield fleet


@pytest.fixture
def small_table(monkeypatch):
    monkeypatch.setattr(table, "MAX_CANDIDATES", 100)


@pytest.fixture
def fair_fleet(fleet, monkeypatch):
    """A fleet whose handlers all have `fair=True`."""

    def start(fleet, *arguments, limits=None, start=Fleet.start, **settings):
        start(fleet, *arguments, limits={"fair": True, **(limits or {})}, **settings)

    monkeypatch.setattr(Fleet, "start", start)
    return fleet
