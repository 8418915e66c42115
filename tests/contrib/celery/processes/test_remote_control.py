"""Remote commands and events work as they do with Redis. Most tests run on both."""

from contextlib import contextmanager

import pytest
import requests

from tests.contrib.celery.processes.comparison import LOADER, project_on
from tests.contrib.celery.processes.projects import PATIENCE_SECONDS, Project
from tests.contrib.celery.processes.stores import is_listening, running_store
from tests.support.marks import heavy
from tests.support.postgres import free_port
from tests.support.processes import await_true

pytestmark = pytest.mark.long

NODE = "first@shop"
WORKER = ("worker", "--without-mingle", "--without-gossip", f"-n{NODE}")
SOME_WORK = "add.s(1, 2) | add.s(3) | add.s(4)"
"""A worker that has finished this would have started any call that was sent before."""

SIDES = ("redis", "sqlite", heavy("postgres"), heavy("seaweed"))


@contextmanager
def project_at(request, place, folder, **options):
    if place == "redis":
        with project_on("redis", folder, "controlled") as project:
            project.is_on_buquet = False
            yield project
        return
    with (
        running_store(request, place, folder, **options) as store,
        Project(folder, "controlled", store.url, **LOADER | store.variables) as project,
    ):
        project.is_on_buquet = True
        project.outage = store.outage
        yield project


@pytest.fixture(params=SIDES)
def project(request, tmp_path):
    with project_at(request, request.param, tmp_path) as project:
        yield project


@pytest.fixture(scope="module", params=SIDES)
def shared(request, tmp_path_factory):
    with project_at(request, request.param, tmp_path_factory.mktemp("served")) as project:
        project.worker = start_worker(project, "-c2", "--events")
        start_monitor(project)
        yield project


@pytest.fixture
def served(shared):
    """A project with a worker and a monitor. No test may make the event loop use the store."""
    yield shared
    assert shared.events("request in event loop") == []


def start_worker(project, *options, **variables):
    worker = project.start_celery(*WORKER, *options, **variables)
    project.await_event("signal", name="worker_ready")
    await_true(lambda: project.evaluate(f"app.control.ping([{NODE!r}])"))
    if project.is_on_buquet:  # a client finds the worker's name in its heartbeat
        await_true(lambda: list(project.queue.workers()), PATIENCE_SECONDS)
    return worker


def start_monitor(project):
    monitor = project.start("-m", "controlled")
    project.await_event("seen", type="worker-heartbeat", hostname=NODE)
    return monitor


def ask(project, command, node=NODE, **arguments):
    """Send a command to the worker, and return its reply."""
    options = f"[{node!r}], reply=True, timeout={PATIENCE_SECONDS}"
    [reply] = project.evaluate(f"app.control.broadcast({command!r}, {arguments!r}, {options})")
    return reply[node]


def outcome_of(project, signature):
    return project.await_result(project.send(signature))


def start_call(project, signature):
    call = project.send(signature)
    project.await_event("started", id=call)
    return call


def events_of(project, call):
    """Return the types of a call's events from the worker."""
    seen = project.events("seen", uuid=call, hostname=NODE)
    return [event["type"] for event in sorted(seen, key=lambda event: event["clock"])]


def queue_names(project):
    return {queue["name"] for queue in ask(project, "active_queues")}


def pool_of(project):
    return ask(project, "stats")["pool"]


# --- inspecting


def check_inspect_commands(project):
    running = start_call(project, "hold.s('inspected')")
    delayed = project.send("add.s(1, 2).set(countdown=3600)")
    await_true(lambda: ask(project, "scheduled"))
    await_true(lambda: [each["id"] for each in ask(project, "active")] == [running])
    arguments = {
        "hello": {"from_node": "other@shop"},
        "query_task": {"ids": [running]},
        "stock": {"item": "nails"},
    }
    commands = set(project.evaluate("commands_of_type('inspect')")) - {"objgraph"}  # needs Graphviz

    replies = {name: ask(project, name, **arguments.get(name, {})) for name in commands}
    project.open_gate("inspected")

    assert not {name for name in commands if "{'error':" in str(replies[name])}
    assert replies["ping"] == {"ok": "pong"}
    assert replies["stock"] == {"item": "nails", "node": NODE}
    assert [(each["id"], each["args"]) for each in replies["active"]] == [(running, ["inspected"])]
    assert replies["active"][0]["worker_pid"] in replies["stats"]["pool"]["processes"]
    assert replies["query_task"][running][0] == "active"
    assert [each["name"] for each in replies["active_queues"]] == ["celery"]
    assert replies["reserved"] == []
    assert "unchanged.rarely [rate_limit=1/h]" in replies["registered"]
    assert replies["conf"]["worker_lost_wait"] == 0.5
    assert "software -> celery" in replies["report"]["ok"]
    [scheduled] = [each["request"] for each in replies["scheduled"]]
    assert (scheduled["id"], scheduled["name"]) == (delayed, "unchanged.add")
    assert (scheduled["args"], scheduled["hostname"]) == ([1, 2], NODE)
    assert scheduled.keys() == replies["active"][0].keys()
    assert ("hunter2" in str(replies)) is not project.is_on_buquet
    assert project.await_result(running) == ("SUCCESS", "inspected")


def test_every_inspect_command_is_answered(served):
    check_inspect_commands(served)


@pytest.mark.parametrize("store", ["postgres", "seaweed"])
def test_commands_and_events_on_remote_stores(request, tmp_path, store):
    with project_at(request, store, tmp_path, can_fail=True) as project:
        start_worker(project, "-c2", "--events")
        start_monitor(project)

        check_inspect_commands(project)
        call = project.send("add.s(1, 2)")

        assert project.await_event("seen", uuid=call, type="task-succeeded")["result"] == "3"
        assert project.events("request in event loop") == []
        assert project.evaluate("can_connect()")
        with project.outage():
            assert not project.evaluate("can_connect()")
        assert ask(project, "ping") == {"ok": "pong"}


def test_this_file_knows_every_control_command(served):
    assert served.evaluate("commands_of_type('control')") == [
        "add_consumer",
        "autoscale",
        "cancel_consumer",
        "disable_events",
        "election",  # it needs gossip
        "enable_events",
        "hang",
        "heartbeat",
        "pool_grow",
        "pool_restart",
        "pool_shrink",
        "rate_limit",
        "revoke",
        "revoke_by_stamped_headers",
        "shutdown",
        "terminate",
        "time_limit",
    ]


def test_unknown_command_gets_an_error_and_the_worker_goes_on(served):
    assert ask(served, "juggle") == {"error": "KeyError('juggle')"}
    assert ask(served, "ping") == {"ok": "pong"}


def test_django_health_check_passes(served):
    check = f"""
import datetime
from controlled import app
from health_check.contrib.celery import Ping

app.control.inspect = lambda nodes, inspect=app.control.inspect: inspect(nodes, {PATIENCE_SECONDS})
Ping(app, datetime.timedelta(seconds={PATIENCE_SECONDS}), limit=1).run()
"""
    served.run("-c", check)


# --- events


@pytest.mark.parametrize(
    ("signature", "events"),
    [
        ("add.s(1, 2)", "received started succeeded"),
        ("divide.s(1, 0)", "received started failed"),
        ("retry_twice.s()", "received started retried " * 2 + "received started succeeded"),
    ],
)
def test_monitor_sees_the_life_of_a_call(served, signature, events):
    expected = [f"task-{name}" for name in events.split()]

    call = served.send(signature)

    assert served.await_event("seen", uuid=call, type="task-sent")["queue"] == "celery"
    await_true(lambda: len(events_of(served, call)) >= len(expected), PATIENCE_SECONDS)
    seen = events_of(served, call)
    # With Redis, a retry may be received before the last attempt is reported.
    assert (seen[0], sorted(seen)) == ("task-received", sorted(expected))


def test_monitor_sees_a_call_exceed_its_time_limit(served):
    call = served.send("sleep.s().set(time_limit=2)")

    event = served.await_event("seen", uuid=call, type="task-failed")  # Celery 5.7 sends two

    assert "TimeLimitExceeded" in event["traceback"]


def test_monitor_sees_a_call_expire(served):
    call = served.send("add.s(1, 2).set(countdown=2, expires=1)")

    event = served.await_event("seen", uuid=call, type="task-revoked")

    assert (event["hostname"], event["expired"], event["terminated"]) == (NODE, True, False)


def test_heartbeat_is_sent_on_request(served):
    count = len(served.events("seen", type="worker-heartbeat", freq=5))  # regular ones have 2

    ask(served, "heartbeat")

    served.await_event("seen", type="worker-heartbeat", freq=5, number=count + 1)


# --- revoking


def test_revoked_call_is_listed_and_reported(served):
    call = served.send("tick.s().set(queue='later')")

    reply = ask(served, "revoke", task_id=call)
    listed = ask(served, "revoked")
    ask(served, "add_consumer", queue="later")

    assert reply == {"ok": f"tasks {{{call!r}}} flagged as revoked"}
    assert call in listed
    event = served.await_event("seen", uuid=call, type="task-revoked")
    assert (event["hostname"], event["terminated"], event["expired"]) == (NODE, False, False)
    assert served.await_result(call) == ("REVOKED", "TaskRevokedError")
    ask(served, "cancel_consumer", queue="later")
    await_true(lambda: queue_names(served) == {"celery"})


def test_terminate_stops_a_call_and_is_reported(served):
    call = start_call(served, "sleep.s()")
    served.await_event("seen", uuid=call, type="task-started")

    assert "ok" in ask(served, "terminate", signal="TERM", task_id=[call])

    assert served.await_result(call) == ("REVOKED", "TaskRevokedError")
    assert served.await_event("seen", uuid=call, type="task-revoked")["terminated"]


def test_revoking_by_stamp_covers_running_waiting_and_later_calls(served):
    stamp = "[0].clone().set(stamped_headers=['order'], order={})"
    running = start_call(served, f"[sleep.s()]{stamp.format(7)}")
    served.await_event("seen", uuid=running, type="task-started")
    waiting = served.send(f"[tick.s().set(queue='stamped')]{stamp.format([7, 9])}")

    reply = ask(served, "revoke_by_stamped_headers", headers={"order": 7}, terminate=True)
    later = served.send(f"[tick.s()]{stamp.format(7)}")
    other = served.send(f"[tick.s()]{stamp.format(8)}")
    ask(served, "add_consumer", queue="stamped")

    assert reply["ok"].endswith(" revoked")
    for call in (running, waiting, later):
        assert served.await_result(call) == ("REVOKED", "TaskRevokedError")
        served.await_event("revoked", id=call)
        served.await_event("seen", uuid=call, type="task-revoked")
    assert served.await_result(other) == ("SUCCESS", None)
    assert served.events("tick", id=waiting) == served.events("tick", id=later) == []
    ask(served, "cancel_consumer", queue="stamped")
    await_true(lambda: queue_names(served) == {"celery"})


# --- changing a worker


def test_worker_starts_and_stops_serving_a_queue(served):
    first = served.send("render.s()")
    ask(served, "add_consumer", queue="gpu")
    assert served.await_result(first) == ("SUCCESS", "rendered")

    ask(served, "cancel_consumer", queue="gpu")
    await_true(lambda: queue_names(served) == {"celery"})
    second = served.send("render.s()")

    assert outcome_of(served, SOME_WORK) == ("SUCCESS", 10)
    assert served.result(second).state == "PENDING"


def test_rate_limit_is_set_and_lifted(served):
    ask(served, "rate_limit", task_name="controlled.tick", rate_limit="1/h")
    calls = [served.send("tick.s()") for _ in range(2)]

    def count_ticks():
        return sum(len(served.events("tick", id=call)) for call in calls)

    await_true(count_ticks, PATIENCE_SECONDS)
    assert outcome_of(served, SOME_WORK) == ("SUCCESS", 10)
    assert count_ticks() == 1

    ask(served, "rate_limit", task_name="controlled.tick", rate_limit=0)

    assert outcome_of(served, "tick.si() | tick.si()") == ("SUCCESS", None)


def test_time_limit_is_set(served):
    reply = ask(served, "time_limit", task_name="controlled.doze", soft=1.0)

    assert reply == {"ok": "time limits set successfully"}
    if served.is_on_buquet:  # with Redis, it has no effect until the pool is restarted
        assert outcome_of(served, "doze.s()") == ("SUCCESS", "cleaned up")


def test_pool_grows_shrinks_and_shuts_down_after_its_call(project):
    worker = start_worker(project, "-c1")
    start_monitor(project)
    unreported = start_call(project, "hold.s('grown')")

    assert ask(project, "enable_events") == {"ok": "task events enabled"}
    assert ask(project, "pool_grow", n=1) == {"ok": "pool will grow"}
    reported = start_call(project, "hold.s('grown')")
    project.open_gate("grown")
    project.await_event("seen", uuid=reported, type="task-succeeded")
    await_true(lambda: ask(project, "active") == [])
    assert project.events("seen", uuid=unreported, type="task-received") == []

    assert ask(project, "disable_events") == {"ok": "task events disabled"}
    assert ask(project, "pool_shrink", n=1) == {"ok": "pool will shrink"}
    await_true(lambda: len(pool_of(project)["processes"]) == 1, PATIENCE_SECONDS)
    running = start_call(project, "hold.s('last')")
    if project.is_on_buquet:
        await_true(lambda: [each.threads for each in project.queue.workers()] == [1])

    project.evaluate("app.control.shutdown()")
    worker.await_log("Got shutdown from remote")
    project.open_gate("last")

    assert worker.wait() == 0
    assert project.result(running) == ("SUCCESS", "last")
    project.await_event("seen", type="worker-offline", hostname=NODE)
    assert events_of(project, running) == []


def test_pool_restarts_and_scales_and_ping_fails_for_a_hung_or_killed_worker(project):
    worker = start_worker(project, "--autoscale=1,1")
    old_processes = pool_of(project)["processes"]

    assert ask(project, "pool_restart") == {"ok": "reload started"}
    await_true(lambda: pool_of(project)["processes"] not in ([], old_processes))
    assert ask(project, "autoscale", max=2, min=2) == {"ok": "autoscale now max=2 min=2"}
    for _ in range(2):
        start_call(project, "hold.s('scaled')")

    project.evaluate("app.control.broadcast('hang', {'gate': 'hung'})")
    project.await_event("hanging")
    assert "No nodes replied" in project.run_celery("inspect", "ping", f"-d{NODE}", status=69)
    project.open_gate("hung")
    assert ask(project, "ping") == {"ok": "pong"}
    worker.kill_with_children()
    assert project.evaluate(f"app.control.ping([{NODE!r}])") == []


@pytest.mark.parametrize("pool", ["gevent", heavy("threads"), heavy("solo"), heavy("eventlet")])
def test_pool_without_children_takes_commands(request, tmp_path, pool):
    with project_at(request, "sqlite", tmp_path) as project:
        worker = start_worker(project, "--pool", pool, "-c2", "--events")
        start_monitor(project)

        ask(project, "add_consumer", queue="gpu")
        call = project.send("render.s()")

        project.await_event("seen", uuid=call, type="task-succeeded")
        project.evaluate("app.control.shutdown()")
        assert worker.wait() == 0


def test_each_process_of_buquets_worker_takes_commands(request, tmp_path):
    with project_at(request, "sqlite", tmp_path) as project:
        options = ("--processes=2", "--threads=2")
        worker = project.start("-m", "buquet", "worker", "plain:app.worker", *options)
        await_true(lambda: len(list(project.queue.workers())) == 2, PATIENCE_SECONDS)
        nodes = project.evaluate(f"app.control.inspect(limit=2, timeout={PATIENCE_SECONDS}).ping()")
        first, second = nodes

        project.evaluate("app.control.cancel_consumer('celery')")
        await_true(lambda: [each.task_types for each in project.queue.workers()] == [(), ()])
        call = project.send("app.signature('plain.add', (1, 2))")
        ask(project, "add_consumer", first, queue="celery")

        assert project.await_result(call) == ("SUCCESS", 3)
        project.evaluate(f"app.control.shutdown([{second!r}])")
        assert worker.wait() == 0


# --- Flower


def test_flower_shows_workers_calls_and_metrics_and_revokes(request, tmp_path):
    port = free_port()

    def fetch(path, method="GET"):
        return requests.request(method, f"http://127.0.0.1:{port}/{path}", timeout=300)

    def await_state(call, state):
        await_true(lambda: fetch("api/tasks").json().get(call, {}).get("state") == state, 120)
        return fetch("api/tasks").json()[call]

    with project_at(request, "sqlite", tmp_path) as project:
        start_worker(project, "-c1", "--events")
        options = ("--address=127.0.0.1", f"--port={port}", "--inspect-timeout=60000")
        project.start_celery("flower", *options, FLOWER_UNAUTHENTICATED_API="true")
        await_true(lambda: is_listening(port), PATIENCE_SECONDS)
        await_true(lambda: fetch("api/workers?status=1").json() == {NODE: True}, 120)

        running = project.send("hold.s('watched')")
        assert await_state(running, "STARTED")["args"] == "('watched',)"
        details = fetch(f"api/workers?refresh=1&workername={NODE}").json()[NODE]
        assert [each["id"] for each in details["active"]] == [running]
        assert details["stats"]["pool"]["max-concurrency"] == 1
        assert "hold" in fetch(f"worker/{NODE}").text

        late = project.send("add.s(1, 2).set(expires=1)")
        assert await_state(late, "REVOKED")["name"] == "unchanged.add"
        unwanted = project.send("render.s()")
        fetch(f"api/task/revoke/{unwanted}", "POST").raise_for_status()
        assert await_state(unwanted, "REVOKED")["worker"] == NODE
        assert project.result(unwanted) == ("REVOKED", "TaskRevokedError")
        project.open_gate("watched")
        assert await_state(running, "SUCCESS")["result"] == "'watched'"

        metrics = fetch("metrics").text
        for task, event in [("hold", "succeeded"), ("unchanged.add", "revoked")]:
            labels = f'task="{task}",type="task-{event}",worker="{NODE}"'
            assert f"flower_events_total{{{labels}}} 1.0" in metrics
        assert fetch("api/workers?status=1").json().keys() == {NODE}
