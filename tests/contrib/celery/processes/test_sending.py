"""Calls and results arrive as they do through Redis, also if the app keeps Redis for results."""

import json
import os
from contextlib import ExitStack

import pytest

from tests.contrib.celery.processes.comparison import SIDES, project_on
from tests.contrib.celery.processes.projects import APPS, Project
from tests.contrib.celery.processes.stores import running_redis
from tests.released import RELEASES
from tests.released.code import released_package

pytestmark = pytest.mark.long

PRIORITIES = (6, 0, 9, 3)


@pytest.fixture(scope="module", params=[*SIDES, "buquet with Redis for results"])
def project(request, tmp_path_factory):
    """A project whose worker has started after some calls with priorities were sent."""
    folder = tmp_path_factory.mktemp("sending")
    with ExitStack() as stack:
        variables = {}
        if request.param not in SIDES:
            variables["RESULT_BACKEND"] = stack.enter_context(running_redis(folder))
        project = stack.enter_context(project_on(request.param, folder, "sending", **variables))
        broker_url = project.environment["OLD_BROKER_URL"]
        project.environment["OLD_BROKER_URL"] = broker_url.replace("amqp:", "redis:")
        for priority in PRIORITIES:
            project.send(f"note.s({priority}).set(priority={priority})")
        project.start_celery(
            "worker", "--without-mingle", "--without-gossip", "-c1", C_FORCE_ROOT="1"
        )
        yield project


def test_priority_0_runs_first(project):
    project.await_event("noted", number=len(PRIORITIES))

    assert [event["priority"] for event in project.events("noted")] == sorted(PRIORITIES)


def test_request_has_the_calls_options(project):
    eta = "2020-01-01T00:00:00+00:00"
    options = f"argsrepr='hidden', reply_to='desk', region='eu', time_limit=90, eta={eta!r}"

    call = project.send(f"look.s('secret').set({options})")

    assert project.await_result(call).value == {
        "argsrepr": "hidden",
        "correlation_id": call,
        "reply_to": "desk",
        "eta": eta,
        "timelimit": [90, None],
        "queue": "{shop}/default",
        "region": "eu",
    }


def test_pickled_values_pass_through_a_group_and_a_chain(project):
    group = "celery.group(add_third.s(Fraction(1, 2)), add_third.s(1))"
    chain = "(add_third.s(Fraction(1, 2)) | add_third.s())"

    joined = project.evaluate(f"list(map(str, {group}.delay().join_native(timeout=120)))")
    chained = project.evaluate(f"str({chain}.delay().get(timeout=120))")

    assert (joined, chained) == (["5/6", "4/3"], "7/6")


def test_chord_with_pickled_results(project):
    chord = "celery.chord([add_third.s(Fraction(1, 2)), add_third.s(1)], total.s())"

    assert project.evaluate(f"str({chord}.delay().get(timeout=120))") == "13/6"


def test_last_release_runs_hidden_and_pickled_calls(tmp_path):
    old = {"PYTHONPATH": os.pathsep.join([str(released_package(RELEASES[-1])), str(APPS)])}
    settings = {"accept_content": ["json", "pickle"], "result_serializer": "pickle"}
    with Project(tmp_path, "plain", SETTINGS=json.dumps(settings)) as project:
        early_part = "add.s(1, 2).set(argsrepr='hidden')"
        late_part = "add.s(3, 4).set(countdown=3600)"
        chord = project.send(f"celery.chord([{early_part}, {late_part}], total.s())")
        project.start_worker("--burst", C_FORCE_ROOT="1").wait()
        assert len(list(project.queue.list("completed", "plain.add"))) == 1
        hidden = project.send("add.s(5, 6).set(argsrepr='hidden')")
        pickled = project.send("tick.s().set(serializer='pickle')")
        for task in project.queue.list("pending", "plain.add"):
            project.queue.run_now(task.id)

        project.start_worker(**old, C_FORCE_ROOT="1")

        assert project.await_result(chord) == ("SUCCESS", 10)
        assert project.await_result(hidden) == ("SUCCESS", 11)
        assert project.await_result(pickled).state == "SUCCESS"
        assert len(project.events("tick")) == 1
