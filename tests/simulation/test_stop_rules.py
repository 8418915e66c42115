"""When the rule `stop` excuses hooks that a worker has skipped."""

import pytest

from tests.simulation.engine import Engine, Process
from tests.simulation.plan import Actor
from tests.simulation.stop_rules import StopRules


@pytest.mark.parametrize(
    ("frozen_at", "seconds", "is_excused"), [(101, 56, True), (101, 2, False), (1, 56, False)]
)
def test_only_a_long_freeze_during_shutdown_excuses_skipped_hooks(frozen_at, seconds, is_excused):
    plan = Actor("worker", "worker", stops=100, hook_seconds=0.25, has_time_for_hooks=True)
    process = Process(Engine(), "worker")
    process.engine.time = frozen_at

    process.pause(seconds)

    assert StopRules(plan, process, owed_slow_calls=40)._had_time_for_hooks() != is_excused
