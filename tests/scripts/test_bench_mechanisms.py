"""Each row of the group `mechanisms` still switches something off."""

import pytest
from attrs import evolve

from scripts.bench import mechanisms
from scripts.bench.mechanisms import MECHANISMS, Mechanism
from scripts.bench.settings import Settings

SMALL = Settings(runs=2, part=0.1)
BY_NAME = {mechanism.name: mechanism for mechanism in MECHANISMS}


@pytest.mark.heavy
@pytest.mark.parametrize("mechanism", MECHANISMS, ids=BY_NAME)
def test_disabling_a_mechanism_changes_the_results(mechanism: Mechanism) -> None:
    assert mechanism.run(SMALL, 1, is_on=False) != mechanism.run(SMALL, 1, is_on=True)


def test_runs_with_and_without_mechanism_are_equal_without_patches() -> None:
    mechanism = evolve(BY_NAME["peeks"], patches={})

    assert mechanism.run(SMALL, 1, is_on=False) == mechanism.run(SMALL, 1, is_on=True)


def test_measurement_includes_baseline_without_its_mechanism(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(mechanisms, "MECHANISMS", [BY_NAME["deadlines at risk"]])

    (figure,) = mechanisms.measure(SMALL)

    (without,) = figure.beside
    assert (figure.what, figure.runs) == ("deadlines at risk: deadlines met", (100, 100))
    assert (without.how, without.runs) == ("without deadlines at risk", (0, 0))
