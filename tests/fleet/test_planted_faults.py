"""The rules of cost and order break no guarantee when they fail, so these tests must notice."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

RUN = """
import sys
from tests.simulation.mutations import Mutation, plant
plant(Mutation("", *sys.argv[1:4], breaks=""))
import pytest
folders = ["tests/fleet", "tests/worker/test_scans.py"]
options = ["-xq", "--tb=line", "--assert=plain", "-m", "not long"]
sys.exit(pytest.main([*folders, *options, "-k", sys.argv[4]]))
"""

FAULTS = [
    ("worker.scheduler.roster", "self.rank / self.size", "0", "steady_traffic and 4-5"),
    ("worker.scheduler.roster", "% self.size == self.rank", ">= 0", "divide_a_backlog"),
    (
        "worker.scheduler.table",
        "[*self._hints.values()][-MAX_HINTS:]",
        "()",
        "steady_traffic and 16-5-8",
    ),
    (
        "worker.scheduler.scans",
        "self._is_remote and not self._roster.owns(entry)",
        "False",
        "delayed_task",
    ),
    (
        "worker.scheduler.ready_queue",
        "place = _Place(-entry.priority,",
        "place = _Place(0,",
        "threads_are_busy",
    ),
    ("worker.scheduler.ready_queue", "JUMPS = 3", "JUMPS = 300", "every_fourth_start"),
    ("worker.scheduler.table", ".tasks + hidden", ".tasks", "next_free_thread"),
    ("worker.scheduler.ready_queue", "return OVERTAKEN", "pass", "rare_type"),
    ("worker.scheduler.ready_queue", "each.deadline > safe_after and ", "", "deadlines_near"),
    ("worker.scheduler.ready_queue", " and each.due >= overtaken_until", "", "peer_is_stuck"),
    ("worker.scheduler.scans", "lane.cut or end, ", "", "oldest_first"),
    (
        "worker.scheduler.scheduler",
        "self._is_worth_waiting_for(name)",
        "False",
        "lower_priorities_wait",
    ),
    ("worker.scheduler.scans", "if not self.is_long:", "if True:", "slow_submit"),
    (
        "worker.threads",
        "            thread.start()\n        except RuntimeError:\n            scan()",
        "            scan()\n        except RuntimeError:\n            scan()",
        "recent_tasks_run",
    ),
    (
        "worker.claim.claims",
        "if held and candidate.entry.",
        "if False and candidate.entry.",
        "a_replay",
    ),
    ("core.keys", 'f"{shard}0"', 'f"{shard}g"', "seeking and memory"),
    ("worker.scheduler.table", "not_before=until,", "not_before=math.inf,", "wrong_hint"),
    ("worker.scheduler.scheduler", "self._now + YIELD_SECONDS", "0", "closed_keys and rate"),
    ("worker.scheduler.grants", "/ LOOKS_PER_POLL", "/ LOOKS_PER_POLL / 2", "bounded_pace"),
    (
        "worker.scheduler.table",
        "self.unlabelled[entry.key] = candidate.limit",
        "pass",
        "spent_rates and False",
    ),
    ("worker.scheduler.table", "self._cost(each).limit", "0", "one_slow_key"),
    ("client.handler", 'self.options.get("limit")\n', "None\n", "takes_a_second and limit0"),
]


@pytest.mark.heavy
@pytest.mark.parametrize("fault", FAULTS, ids=[each[-1] for each in FAULTS])
def test_a_planted_fault_is_found(fault):
    ran = subprocess.run(
        [sys.executable, "-c", RUN, *fault],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        check=False,
    )

    assert "1 failed" in ran.stdout, ran.stdout + ran.stderr
    # A crash or a timeout would fail any test, whatever it checks.
    assert re.search(r"tests/(fleet|worker)/\w+\.py:\d+: AssertionError", ran.stdout), ran.stdout
