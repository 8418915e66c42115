"""This version writes JSON with another library than 0.11. Neither can tell the difference."""

import json

import pytest

from tests.released.code import ROOT, record, released_package
from tests.released.record_payloads import COUNT, inputs


@pytest.mark.parametrize("writer", ["0.11", "this version"])
def test_versions_agree_on_payloads_keys_searches_and_refusals(writer, tmp_path, monkeypatch):
    monkeypatch.setenv("PAYLOADS_QUEUE", str(tmp_path / "queue.db"))
    packages = [released_package("066261b7"), ROOT]
    if writer == "this version":
        packages.reverse()

    # The second version finds all its submits to be duplicates, and so only reads.
    written, read = (json.loads(record("record_payloads", package)) for package in packages)

    for name in written:
        assert read[name] == written[name], name
    assert read["count"] == 2 * COUNT
    values = json.loads(json.dumps(inputs()))
    assert read["stored"][::2] == [repr((value, value)) for value in values]
    seeds = [value["seed"] for value in values if "1e+22" in json.dumps(value)]
    assert read["found"]["1e+22"] == seeds != []
    assert sum(outcome.startswith("InvalidPayload") for outcome in read["refusals"]) > 50
