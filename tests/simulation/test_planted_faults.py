"""The simulation finds each planted fault, and planting one leaves nothing behind.

Codes such as G4 refer to the numbered guarantees in docs/guarantees.md.
"""

import sys
from importlib import import_module

import pytest

from buquet.core import index, keys
from buquet.ledger import ledger
from buquet.sweeper import choosing
from tests.simulation import seeds
from tests.simulation.__main__ import main
from tests.simulation.faults import CATALOGS, FAULTS
from tests.simulation.faults.planting import Fault, SimulatedFault, altered, returns
from tests.simulation.run import run_seed
from tests.simulation.seeds import RENEW, SEARCHED, Seeds, is_found, run_planted

SEEDS = Seeds.read().faults
QUICK = {
    "the index is written after the decision",
    "a follow-up does not wait",
    "one write id is kept",
    "a missed run gets a new id",
    "the slots of others are not counted",
    "a result wakes nobody",
    "tasks with a near deadline are given up",
    "no ring after a submit",
    "a new input keeps the progress",
    "a new batch is not behind the earlier ones",
}
"""The faults that `make test` plants: of each family, and of each kind of target."""


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in QUICK else pytest.mark.long) for name in FAULTS]
)
def test_a_planted_fault_is_found(name):
    outcome = run_planted(name, SEEDS[name])

    assert is_found(name, outcome), f"Seed {SEEDS[name]} gives: {outcome.violation}. {RENEW}"


def test_every_fault_can_be_planted_and_has_a_seed():
    faults = [fault for each in CATALOGS for fault in each.faults]
    for fault in faults:
        with fault.planted():
            pass

    assert sorted(fault.name for fault in faults) == sorted(SEEDS), RENEW
    assert FAULTS.keys() >= QUICK


def test_no_fault_needs_a_long_search():
    rare = [name for name, seed in SEEDS.items() if seed >= SEARCHED[FAULTS[name].family]]

    assert not rare, "Aim a plan at each of these faults, or give it a direct test."


@pytest.mark.parametrize("target", [(index, "gone"), (index.EntryState, "gone")])
def test_a_fault_whose_target_is_gone_is_reported(target):
    with pytest.raises(AttributeError, match="gone"):
        Fault("", target, returns(None)).planted()


def test_an_attribute_that_is_gone_cannot_be_altered():
    with pytest.raises(AttributeError, match="gone"):
        altered(index, "EntryState.gone", None)


def test_a_fault_reaches_imported_copies_of_a_function_until_it_is_removed():
    assert index.first_entry_minute is keys.first_entry_minute
    batch_id = keys.new_batch_id(1, 600)
    minute = keys.first_entry_minute(batch_id)

    with Fault("", keys.first_entry_minute, lambda real, each: real(each) + 1).planted():
        assert index.first_entry_minute(batch_id) == minute + 1

    assert index.first_entry_minute(batch_id) == minute


def test_a_module_that_is_imported_meanwhile_does_not_keep_a_fault(tmp_path, monkeypatch):
    (tmp_path / "buquet_latecomer.py").write_text("from buquet.ledger.ledger import KEPT_WRITE_IDS")
    monkeypatch.syspath_prepend(tmp_path)
    before = ledger.KEPT_WRITE_IDS

    with FAULTS["one write id is kept"].planted():
        latecomer = import_module("buquet_latecomer")
        assert latecomer.KEPT_WRITE_IDS == 1
    del sys.modules["buquet_latecomer"]

    assert latecomer.KEPT_WRITE_IDS == ledger.KEPT_WRITE_IDS == before


@pytest.mark.long
def test_a_run_is_the_same_after_a_fault_as_before():
    name = "a result wakes nobody"
    before = run_seed(SEEDS[name], "features")

    assert run_planted(name, SEEDS[name]).trace != before.trace

    assert run_seed(SEEDS[name], "features").trace == before.trace


@pytest.mark.long
def test_renewing_keeps_good_seeds_replaces_others_and_names_what_is_not_found(
    tmp_path, monkeypatch, capsys
):
    name = "a late batch is passed over as damaged"
    finds = [is_found(name, run_planted(name, seed)) for seed in range(32)]
    good, bad = [seed for seed, found in enumerate(finds) if found], finds.index(False)
    faults = dict.fromkeys(["kept", "new", "stale"], FAULTS[name])
    faults["harmless"] = SimulatedFault(
        "harmless", (choosing, "OLDEST_BATCHES_READ_PER_SWEEP"), 999, "G2", "progress"
    )
    monkeypatch.setattr(seeds, "FAULTS", faults)
    monkeypatch.setattr(seeds, "TROUBLE", {"created"})
    path = tmp_path / "seeds.json"
    Seeds([], {"kept": good[1], "stale": bad, "removed": 1}).write(path)

    status = main(["--renew", str(path), "--seeds", str(good[0] + 1), "--processes", "1"])

    assert Seeds.read(path) == Seeds([0], {"kept": good[1], "new": good[0], "stale": good[0]})
    assert status == 1
    assert capsys.readouterr().out.startswith("No seed finds: harmless\nSee with --fault")
