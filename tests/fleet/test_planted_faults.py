"""The rules of cost and order break no guarantee when they fail, so these tests must notice."""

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
sys.exit(pytest.main([*folders, "-xq", "--assert=plain", "-m", "not long", "-k", sys.argv[4]]))
"""

FAULTS = [
    ("worker.scheduler.roster", "self.rank / self.size", "0", "steady_traffic and 4-5"),
    ("worker.scheduler.roster", "% self.size == self.rank", ">= 0", "divide_a_backlog"),
    ("worker.scheduler.table", "if each.is_taken]", "if False]", "steady_traffic and 16-5-8"),
    ("worker.scheduler.scan", "self._is_thrifty and not is_own", "False", "delayed_task"),
    ("worker.scheduler.order", "place = (-entry.priority,", "place = (0,", "threads_are_busy"),
    ("worker.scheduler.order", "JUMPS = 3", "JUMPS = 300", "every_fourth_start"),
    ("worker.scheduler.order", "hidden.get(each, 0)", "0", "next_free_thread"),
    ("worker.scheduler.order", "return OVERTAKEN", "pass", "rare_type"),
    ("worker.scheduler.scan", "peers else cut, end", "peers else end, end", "oldest_first"),
    ("worker.scheduler.table", "self.awaited = name[0]", "pass", "lower_priorities_wait"),
    ("worker.scheduler.scan", "if not self.is_long:", "if True:", "slow_submit"),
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
]


@pytest.mark.long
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
