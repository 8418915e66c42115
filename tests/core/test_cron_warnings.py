"""A cron step that isn't a fixed interval gets a warning, however it is spelled."""

import pytest

from buquet.core.cron import pitfall_warnings, to_standard_cron


def warnings_for(line):
    return list(pitfall_warnings(*to_standard_cron(line, "UTC")))


@pytest.mark.parametrize(
    "line",
    [
        "0 9 * * 1/2",
        "0 9 * * MON/2",
        "0 9 * * monday/2",
        "0 9 * * MON/2,SAT",
        "0 9 * * SUN-SAT/2",
        "0 9 * * 1-7/2",
        "0 9 1 JAN/5 *",
        "0 9 1 jan-dec/5 *",
        "0 9 1-31/2 * *",
        "00-59/45 * * * *",
    ],
)
def test_an_uneven_step_warns(line):
    [warning] = warnings_for(line)

    assert "not a fixed interval" in warning


@pytest.mark.parametrize("line", ["0 9 1 JAN/3 *", "0 9 * * MON-FRI/2", "0 9-17/5 * * *", "@daily"])
def test_an_even_step_or_a_partial_range_does_not_warn(line):
    assert warnings_for(line) == []
