"""The ways to declare, submit and run a task, and the manual's table of their differences."""

import re
from itertools import combinations, product
from pathlib import Path

import pytest

DECLARE = ("worker", "registry", "site", "django", "flask")
"""`site` is `@tasks.task` in a Django site, and `django` is Django's own `@task`."""
SUBMIT = ("single", "many", "name", "commit", "outbox", "schedule", "command")
RUN = ("drain", "immediate", "thread", "isolated")

IN_THE_MANUAL = {
    "`@worker.task`": "worker",
    "Django's `@task`": "django",
    "a submit by name": "name",
    "`submit_on_commit`": "commit",
    "the outbox": "outbox",
    "a schedule": "schedule",
    "any command": "command",
    "plain `buquet submit`": "plain command",
    "`drain`": "drain",
    "immediate mode": "immediate",
}


def _differences():
    manual = (Path(__file__).parents[2] / "docs/tasks.md").read_text("utf-8")
    section = manual.partition("\n## Differences\n")[2].partition("\n## ")[0]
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


def over(declare=DECLARE, submit=SUBMIT, run=("drain",)):
    """Run a scenario with enough apps that any two of these ways meet."""
    pairs = {
        ways: set(combinations(ways, 2)) for ways in product(declare, submit, run) if _exists(*ways)
    }
    left, chosen = set().union(*pairs.values()), []
    while left:
        ways = max(pairs, key=lambda each: len(pairs[each] & left))
        left -= pairs[ways]
        marks = [pytest.mark.long] if "isolated" in ways else []  # each starts a process
        chosen.append(pytest.param(ways, id="-".join(ways), marks=marks))
    return pytest.mark.parametrize("app", chosen, indirect=True)
