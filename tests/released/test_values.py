"""Typed values are stored, refused and warned of as in 0.4, with less work."""

import json

from tests.released.code import record, released_package

REFUSALS_SINCE_LIFTED = ("input.value is of type UUID", "input.value is of type bytes")
"""A parameter without an annotation accepts these types now."""

WAYS_THROUGH_THE_FUNCTION = (0, 1, 3)
"""The positions in `record_values.outcomes` of the submits that know the parameter."""


def test_values_behave_as_in_0_4_with_fewer_function_calls(monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "0")  # an error names the first faulty item of a set
    old = json.loads(record("record_values", released_package("93a8907c")))
    new = json.loads(record("record_values"))

    for seed, (ours, theirs) in enumerate(zip(new["values"], old["values"], strict=True)):
        if not new["is_annotated"][seed] and theirs[0][1].startswith(REFUSALS_SINCE_LIFTED):
            for way in WAYS_THROUGH_THE_FUNCTION:
                assert ours[way][0] != "InvalidPayload", f"seed {seed}"
                theirs[way] = ours[way]
        assert ours == theirs, f"seed {seed}"
    text = json.dumps(new["values"])
    for sign in ("nested deeper", "PayloadTooLarge", "surrogate", "LossyValueWarning", "arrive as"):
        assert sign in text
    for ours, theirs in zip(new["calls"], old["calls"], strict=True):
        assert ours <= 0.75 * theirs
