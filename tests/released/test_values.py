"""Typed values are stored, refused and warned of as in 0.4, with less work."""

import json

from tests.released.code import record, released_package


def test_values_behave_as_in_0_4_with_fewer_function_calls(monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "0")  # an error names the first faulty item of a set
    old = json.loads(record("record_values", released_package("93a8907c")))
    new = json.loads(record("record_values"))

    for seed, (ours, theirs) in enumerate(zip(new["values"], old["values"], strict=True)):
        assert ours == theirs, f"seed {seed}"
    text = json.dumps(new["values"])
    for sign in ("nested deeper", "PayloadTooLarge", "surrogate", "LossyValueWarning", "arrive as"):
        assert sign in text
    for ours, theirs in zip(new["calls"], old["calls"], strict=True):
        assert ours <= 0.75 * theirs
