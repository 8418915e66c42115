"""Typed values are stored, refused and warned of as in 0.4, with less work."""

import json
import re

from tests.released.code import record, released_package

REFUSAL_SINCE_LIFTED = re.compile(
    r" is of type (bytes,|(UUID|Decimal|datetime), but would arrive as str)"
)
"""These types need no annotation now."""

WAYS_THROUGH_THE_FUNCTION = (0, 1, 3, 4)
"""The positions in `record_values.outcomes` of the calls that know the function."""


def test_values_behave_as_in_0_4_with_fewer_function_calls(monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "0")  # an error names the first faulty item of a set
    old = json.loads(record("record_values", released_package("93a8907c")))
    new = json.loads(record("record_values"))

    for seed, (ours, theirs) in enumerate(zip(new["values"], old["values"], strict=True)):
        for way in WAYS_THROUGH_THE_FUNCTION:
            if theirs[way][0] == "InvalidPayload" and REFUSAL_SINCE_LIFTED.search(theirs[way][1]):
                is_accepted = ours[way][0] != "InvalidPayload"
                # An annotation may still name another type, or a model may hide the value.
                assert is_accepted or new["is_annotated"][seed], f"seed {seed}"
                if is_accepted:
                    theirs[way] = ours[way]
        assert ours == theirs, f"seed {seed}"
    text = json.dumps(new["values"])
    for sign in ("nested deeper", "PayloadTooLarge", "surrogate", "LossyValueWarning", "arrive as"):
        assert sign in text
    for ours, theirs in zip(new["calls"], old["calls"], strict=True):
        assert ours <= 0.75 * theirs
