"""The last release can look after our Celery calls and notes, and its workers can run them."""

import json
import os
from collections import Counter

import pytest

from tests.contrib.celery.processes.projects import APPS, Project
from tests.released import RELEASES
from tests.released.code import released_package
from tests.support.processes import await_true

pytestmark = pytest.mark.long

PRUNE_IN_TWO_DAYS = """
from datetime import UTC, datetime, timedelta
import buquet, buquet.testing

clock = buquet.testing.FakeClock(datetime.now(UTC) + timedelta(days=2))
buquet.connect(clock=clock).prune(older_than=timedelta(days=1))
"""

SAVE_GROUP = "celery.group(add.s(1, 1), add.s(2, 2)).apply_async().save().id"
WAITING_CHORD = "celery.chord([add.s(1, 2), add.s(3, 4)], total.s())"


def run_last_release(project, *arguments):
    package = released_package(RELEASES[-1])
    done = project.run(*arguments, PYTHONPATH=str(package))
    assert "WARNING" not in done.stderr.upper()
    assert "ERROR" not in done.stderr.upper()
    return done.stdout


def has_only_two_delayed_steps_left(project):
    unfinished = project.queue.list(["pending", "running"], "plain.add")
    return [task.available_at > project.queue.now() for task in unfinished] == [True, True]


def group_values(project, group_id):
    return project.evaluate(f"app.GroupResult.restore({group_id!r}).get(timeout=60)")


def test_last_release_lists_sweeps_copies_and_prunes_calls_and_notes(tmp_path):
    (tmp_path / "copy").mkdir()
    with Project(tmp_path, "plain") as source, Project(tmp_path / "copy", "plain") as copy:
        where = run_last_release(source, "-c", "import buquet; print(buquet.__file__)")
        assert where.startswith(str(released_package(RELEASES[-1])))
        group = source.evaluate(SAVE_GROUP)
        failed = source.send("divide.s(1, 0)")
        assert source.start_worker("--burst").wait() == 0
        chord = source.send(WAITING_CHORD)
        late = source.send("add.s(5, 6).set(expires=1)")
        [late_task] = source.tasks_of(late)
        await_true(lambda: source.queue.now() > late_task.expires_at)

        run_last_release(source, "-m", "buquet", "sweep", "--full")
        run_last_release(source, "-m", "buquet", "prune", "--older-than=1d")
        listed = json.loads(run_last_release(source, "-m", "buquet", "list", "--all", "--json"))
        run_last_release(source, "-m", "buquet", "copy", source.url, copy.url)

        assert Counter((task["name"], task["status"]) for task in listed) == {
            ("plain.add", "completed"): 2,
            ("plain.add", "pending"): 2,
            ("plain.add", "expired"): 1,
            ("plain.divide", "failed"): 1,
            ("celery.chord_unlock", "pending"): 1,
            ("celery.note", "archived"): 1,
        }
        for project in (source, copy):
            assert group_values(project, group) == [2, 4]
            assert project.result(failed) == ("FAILURE", "ZeroDivisionError")
            assert project.result(late) == ("REVOKED", "TaskRevokedError")
        copy.start_worker()
        assert copy.await_result(chord) == ("SUCCESS", 10)

        run_last_release(source, "-c", PRUNE_IN_TWO_DAYS)

        assert Counter((task.name, task.status) for task in source.queue.list()) == {
            ("plain.add", "pending"): 2,
            ("celery.chord_unlock", "pending"): 1,
        }
        assert source.evaluate(f"app.GroupResult.restore({group!r})") is None


def test_both_versions_finish_workflows_that_the_other_has_begun(tmp_path):
    old = {"PYTHONPATH": os.pathsep.join([str(released_package(RELEASES[-1])), str(APPS)])}
    late_step = "add.s(10).set(countdown=3600)"
    late_part = "add.s(3, 4).set(countdown=3600)"
    with Project(tmp_path, "plain") as project:
        for first, second in [(old, {}), ({}, old)]:
            chain = project.send(f"add.s(1, 2) | {late_step} | add.s(100)")
            chord = project.send(f"celery.chord([add.s(1, 2), {late_part}], total.s())")
            worker = project.start_worker(**first)
            await_true(lambda: has_only_two_delayed_steps_left(project), 120)
            worker.stop()

            for task in project.queue.list("pending", "plain.add"):
                project.queue.run_now(task.id)
            worker = project.start_worker(**second)

            assert project.await_result(chain) == ("SUCCESS", 113)
            assert project.await_result(chord) == ("SUCCESS", 10)
            worker.stop()
