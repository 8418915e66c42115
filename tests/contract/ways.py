"""The ways to declare, submit and run a task, and the manual's table of their differences."""

import random
import re
from itertools import combinations, product
from pathlib import Path

import pytest

from tests.support.marks import covering

DECLARE = ("worker", "registry", "site", "django", "flask")
"""`site` is `@tasks.task` in a Django site, and `django` is Django's own `@task`."""
SUBMIT = ("single", "many", "name", "commit", "outbox", "schedule", "command")
RUN = ("drain", "immediate", "thread", "isolated")

IN_THE_MANUAL = {
    "`@worker.task`": "worker",
    "Django's `@task`": "django",
    "submitting by name": "name",
    "a submit that waits for a commit": "commit",
    "the outbox": "outbox",
    "a schedule": "schedule",
    "any command": "command",
    "plain `buquet submit`": "plain command",
    "`drain`": "drain",
    "immediate mode": "immediate",
    "eager mode": "eager",
}


def _differences():
    manual = (Path(__file__).parents[2] / "docs/edge-cases.md").read_text("utf-8")
    heading = "\n## Differences between ways to use tasks\n"
    section = manual.partition(heading)[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (.+?) \| (.+?) \|", section, re.MULTILINE)[1:]
    return {promise: {IN_THE_MANUAL[way] for way in ways.split(", ")} for promise, ways in rows}


DIFFERENCES = _differences()
"""The ways that do not keep a promise."""


def _exists(declare, submit, run):
    is_in_django = declare in ("site", "django")
    is_elsewhere = submit == "schedule" or (submit == "command" and declare in DECLARE[:2])
    return (submit not in ("commit", "outbox") or is_in_django) and not (
        run == "immediate" and is_elsewhere
    )


def _covering(apps, size):
    """Choose few of these apps, so that any ways that meet in groups of this size still do."""
    return covering({ways: set(combinations(ways, size)) for ways in apps})


def over(declare=DECLARE, submit=SUBMIT, run=("drain",)):
    """Run a scenario with enough apps that any two of these ways meet.

    The quick tests take each way once, in pairs that differ from scenario to scenario. The other
    apps are long. Isolated apps start processes, so all but one of a scenario's are heavy.
    """
    apps = _covering([ways for ways in product(declare, submit, run) if _exists(*ways)], 2)

    def parametrize(scenario):
        in_process = [ways for ways in apps if "isolated" not in ways]
        isolated = [ways for ways in apps if "isolated" in ways]
        chance = random.Random(scenario.__name__)
        chance.shuffle(in_process)
        chance.shuffle(isolated)
        marks = dict.fromkeys(apps, pytest.mark.long)
        marks |= dict.fromkeys(_covering(in_process, 1), ())
        marks |= dict.fromkeys(isolated[1:], pytest.mark.heavy)
        params = [pytest.param(ways, id="-".join(ways), marks=marks[ways]) for ways in apps]
        return pytest.mark.parametrize("app", params, indirect=True)(scenario)

    return parametrize
