"""The diagram of a task's life is what the code does, and what its table says."""

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from itertools import product

from attrs import evolve

from buquet import InvalidTransition, Task, TaskStatus
from buquet.core import transitions
from buquet.core.transitions import ALLOWED, Facts
from buquet.testing.clock import START
from tests.core.making import facts, make_task
from tests.docs.reading import ROOT, blocks

Step = tuple[str, str, str]
"""From which status, by which transition, to which status."""

GUARANTEES = ROOT / "docs" / "guarantees.md"
PROTOCOL = ROOT / "docs" / "internals" / "protocol.md"
ARROW = re.compile(r"^ *(\w+) --> (\w+) : (.+)$", re.MULTILINE)
FIRST_CELL = re.compile(r"^\| `([a-z ]+)` \|", re.MULTILINE)
SECOND = timedelta(seconds=1)

TRANSITIONS: dict[str, Callable[[Task, Facts], Task]] = {
    "claim": lambda task, now: transitions.claim(
        task, now, lease_id="l", lease_expires_at=START + timedelta(minutes=2)
    ),
    "complete": lambda task, now: transitions.complete(task, now, output=None),
    "fail": lambda task, now: transitions.fail(task, now, error="e"),
    "refuse": lambda task, now: transitions.refuse(task, now, error="e"),
    "retry": lambda task, now: transitions.retry(task, now, error="e"),
    "reschedule": lambda task, now: transitions.reschedule(task, now, delay=SECOND),
    "release": transitions.release,
    "defer": lambda task, now: transitions.defer(task, now, error="e"),
    "run now": transitions.run_now,
    "unblock": transitions.unblock,
    "apply options": lambda task, now: transitions.apply_options(task, now, expires_at=None),
    "cascade": lambda task, now: transitions.cascade(
        task,
        now,
        dependency_id="d",
        dependency=transitions.expire(make_task(), now) if task.expires_at else None,
    ),
    "recover": transitions.recover,
    "cut off": lambda task, now: transitions.cut_off(task, now, error="e"),
    "accept cancel": transitions.accept_cancel,
    "replace": lambda task, now: transitions.replace(task, now, input=1, available_at=now.now),
    "expire": transitions.expire,
    "cancel": transitions.cancel,
    "replay": lambda task, now: transitions.replay(
        task, now, expires_at=START + timedelta(hours=1)
    ),
    "archive": transitions.archive,
}


def drawn() -> set[Step]:
    """The steps in the diagram, but for the first."""
    (diagram,) = blocks(PROTOCOL, "mermaid")
    return {
        (start, transition, end)
        for start, end, names in ARROW.findall(diagram)
        for transition in names.split(", ")
    }


def kinds_of_tasks() -> Iterator[Task]:
    """Tasks in each status, and in all the circumstances that make a difference to a transition."""
    deadlines = (None, START + SECOND, START + 3 * SECOND)
    circumstances = product(TaskStatus, deadlines, (0, 3), (0, None), (False, True))
    for status, deadline, retries, reschedules, is_to_be_cancelled in circumstances:
        yield evolve(
            make_task(),
            status=status,
            expires_at=deadline,
            max_retries=retries,
            deferred_since=None if retries else START - transitions.MAX_WAIT_FOR_NEWER_WORKER,
            max_reschedules=reschedules,
            cancel_requested=is_to_be_cancelled and status is TaskStatus.RUNNING,
            attempt=0 if status is TaskStatus.PENDING else 1,
        )


def played() -> set[Step]:
    """The steps that the code takes: every transition, from every status."""
    steps = set()
    for task, (name, transition) in product(kinds_of_tasks(), TRANSITIONS.items()):
        with suppress(InvalidTransition):
            steps.add((str(task.status), name, str(transition(task, facts(2)).status)))
    return steps


def test_the_diagram_shows_what_the_code_does_and_nothing_else() -> None:
    assert drawn() == played()


def test_the_diagram_and_the_table_allow_the_same() -> None:
    allowed = {
        (str(status), transition) for transition, statuses in ALLOWED.items() for status in statuses
    }

    assert {(start, transition) for start, transition, _ in drawn()} == allowed


def test_every_status_and_every_move_is_explained() -> None:
    statuses = GUARANTEES.read_text("utf-8")
    explained = PROTOCOL.read_text("utf-8").partition("\n## Transitions\n")[2].partition("\n## ")[0]

    assert FIRST_CELL.findall(statuses) == list(TaskStatus)
    assert set(FIRST_CELL.findall(explained)) == ALLOWED.keys() | {"create"}
