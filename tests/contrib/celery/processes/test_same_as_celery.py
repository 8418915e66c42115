"""An unchanged app behaves under `celery worker` as it does with Redis. Each test runs on both."""

import json
import os
import signal

import pytest

from tests.contrib.celery.processes.comparison import SIDES, project_on
from tests.support.marks import heavy
from tests.support.processes import await_true, is_gone

pytestmark = pytest.mark.long

WORKER = ("worker", "--without-mingle", "--without-gossip")
NODE = "first@shop"
ERRBACK = ".on_error(record_error.s())"


@pytest.fixture(params=SIDES)
def project(request, tmp_path):
    with project_on(request.param, tmp_path, "unchanged") as project:
        yield project


@pytest.fixture(scope="module", params=SIDES)
def served(request, tmp_path_factory):
    """A project with a running worker, for tests that leave the worker as it is."""
    with project_on(request.param, tmp_path_factory.mktemp("served"), "unchanged") as project:
        project.worker = project.start_celery(*WORKER, "-c2", f"-n{NODE}")
        project.await_event("signal", name="worker_ready")
        yield project


def outcome_of(project, signature):
    return project.await_result(project.send(signature))


def start_call(project, signature):
    """Send a call, and return its id and the id of its process once it has started."""
    call = project.send(signature)
    return call, project.await_event("started", id=call)["pid"]


def message_count(project, name):
    declare = f"app.connection().default_channel.queue_declare({name!r})"
    return project.evaluate(f"{declare}.message_count")


# --- running calls


def test_chain_with_a_chord_and_retries(served):
    workflow = "celery.chord([add.s(1, 2), retry_twice.s()], total.s()) | add.s(10)"

    assert outcome_of(served, workflow) == ("SUCCESS", 15)


def test_call_has_the_main_thread_of_a_child_that_the_startup_signals_have_set_up(served):
    _, place = outcome_of(served, "whereabouts.s()")

    assert place["pid"] != served.worker.popen.pid
    assert (place["node"], place["is_main_thread"]) == (NODE, True)
    setup = ["celeryd_init", "worker_init", "celeryd_after_setup"]
    assert [name for name in place["signals"] if name != "worker_ready"] == [
        *setup,
        "worker_process_init",
    ]


def test_bootstep_runs_and_task_received_is_sent(served):
    call = served.send("add.s(1, 2)")

    served.await_event("probe", pid=served.worker.popen.pid, number=2)
    served.await_event("received", id=call)


def test_update_state_is_visible_while_the_call_runs(served):
    call = served.send("hold.s('progress')")

    await_true(lambda: served.result(call) == ("WAITING", {"gate": "progress"}))
    served.open_gate("progress")

    assert served.await_result(call) == ("SUCCESS", "progress")


@pytest.mark.parametrize(
    ("divisor", "outcome"), [(2, ("SUCCESS", 3)), (0, ("FAILURE", "ZeroDivisionError"))]
)
def test_result_is_visible_while_the_hooks_of_its_call_run(served, divisor, outcome):
    call = served.send(f"divide_with_hooks.s(6, {divisor})")
    served.await_event("in hook", id=call)

    during_hook = served.result(call)
    served.open_gate(call)

    assert during_hook == outcome


def test_get_inside_a_task_is_refused(served):
    assert outcome_of(served, "wait_for_another.s()") == ("FAILURE", "RuntimeError")


def test_reject_repeats_only_a_task_with_acks_late(served):
    early, _ = start_call(served, "reject.s()")

    # A repeat of the first call would be due before that of these two.
    assert outcome_of(served, "reject_late.s()") == ("SUCCESS", "again")
    assert outcome_of(served, "reject_late.s()") == ("SUCCESS", "again")

    assert len(served.events("started", id=early)) == 1


def test_late_call_is_revoked_as_expired(served):
    call = served.send("add.s(1, 2).set(countdown=2, expires=1)")

    assert served.await_result(call) == ("REVOKED", "TaskRevokedError")
    assert served.await_event("revoked", id=call)["expired"]


def test_rate_limit_covers_all_children(served):
    served.send("rarely.s()")
    served.send("rarely.s()")
    served.await_event("rare call")

    assert outcome_of(served, "add.s(1, 2) | add.s(3) | add.s(4)") == ("SUCCESS", 10)

    assert len(served.events("rare call")) == 1


# --- time limits, revocation and lost children


def test_soft_time_limit_interrupts_a_blocked_call(served):
    assert outcome_of(served, "sleep.s().set(soft_time_limit=1)") == ("SUCCESS", "cleaned up")


def test_hard_time_limit_kills_a_blocked_call_and_tells_its_request(served):
    call, pid = start_call(served, f"sleep.s().set(time_limit=2){ERRBACK}")

    assert served.await_result(call) == ("FAILURE", "TimeLimitExceeded")
    served.await_event("request timed out", id=call, soft=False)
    assert served.await_event("errback", id=call)["error"] == "TimeLimitExceeded"
    await_true(lambda: is_gone(pid))


def test_terminate_stops_a_blocked_call(served):
    call, pid = start_call(served, "sleep.s()")

    served.evaluate(f"app.AsyncResult({call!r}).revoke(terminate=True)")

    await_true(lambda: is_gone(pid))
    assert served.await_result(call) == ("REVOKED", "TaskRevokedError")
    assert outcome_of(served, "add.s(1, 2) | add.s(3)") == ("SUCCESS", 6)
    assert served.evaluate(f"str(app.AsyncResult({call!r}).result)") == "terminated"
    assert [event["terminated"] for event in served.events("revoked", id=call)] == [True]


def test_revoke_without_terminate_lets_a_running_call_finish(served):
    call, _ = start_call(served, "hold.s('revoked')")

    served.evaluate(f"app.control.revoke({call!r})")
    assert outcome_of(served, "add.s(1, 2) | add.s(3)") == ("SUCCESS", 6)
    served.open_gate("revoked")

    await_true(lambda: served.result(call) == ("SUCCESS", "revoked"))


def test_call_of_a_killed_child_fails_and_calls_its_errbacks(served):
    call, pid = start_call(served, f"hold.s('never opened'){ERRBACK}")

    os.kill(pid, signal.SIGKILL)

    assert served.await_result(call) == ("FAILURE", "WorkerLostError")
    assert outcome_of(served, "add.s(1, 2) | add.s(3)") == ("SUCCESS", 6)
    assert [event["error"] for event in served.events("errback", id=call)] == ["WorkerLostError"]
    assert len(served.events("started", id=call)) == 1


def test_call_of_a_killed_child_runs_again_with_reject_on_worker_lost(served):
    call, pid = start_call(served, "hold_late.s('late')")

    os.kill(pid, signal.SIGKILL)
    served.await_event("started", id=call, number=2)
    served.open_gate("late")

    assert served.await_result(call) == ("SUCCESS", "late")


# --- commands


def test_inspect_shows_active_calls_and_the_pool(served):
    call, _ = start_call(served, "hold.s('inspected')")
    inspect = f"app.control.inspect([{NODE!r}], timeout=60)"

    active = served.evaluate(f"{inspect}.active()")
    stats = served.evaluate(f"{inspect}.stats()")
    served.open_gate("inspected")

    [shown] = [each for each in active[NODE] if each["id"] == call]
    assert (shown["name"], shown["args"], shown["hostname"]) == ("hold", ["inspected"], NODE)
    assert stats[NODE]["pid"] == served.worker.popen.pid
    assert stats[NODE]["pool"]["max-concurrency"] == 2


def test_call_result_status_and_ping_commands(served):
    call = served.run_celery("call", "unchanged.add", "--args=[20, 22]").split()[0]

    assert served.run_celery("result", call).split() == ["42"]
    assert f"{NODE}: OK" in served.run_celery("status", "--timeout=3")
    assert "pong" in served.run_celery("inspect", "ping", f"-d{NODE}", "--timeout=60")
    assert "No nodes replied" in served.run_celery("inspect", "ping", "-dother@shop", status=69)


@pytest.mark.parametrize(
    "first_use",
    [
        "app.AsyncResult(call).get(timeout=60) == 3",
        "app.send_task('unchanged.add', [2, 2]).get(timeout=60) == 4",
        f"app.control.ping([{NODE!r}], timeout=60)",
        "app.connection_for_write().connect()",
    ],
)
def test_first_use_of_an_app_whose_settings_are_unread(served, first_use):
    call = served.send("add.s(1, 2)")
    program = f"""
import celery, os
app = celery.Celery(broker=os.environ["OLD_BROKER_URL"], backend=os.environ.get("RESULT_BACKEND"))
call = {call!r}
assert {first_use}
"""
    served.run("-c", program)


def test_queue_that_only_a_route_names_waits_and_can_be_counted_and_purged(served):
    served.send("render.s()")
    served.send("render.s()")
    assert outcome_of(served, "add.s(1, 2) | add.s(3)") == ("SUCCESS", 6)

    assert message_count(served, "gpu") == 2
    assert "Purged 2 messages" in served.run_celery("purge", "-f", "-Qgpu")
    assert message_count(served, "gpu") == 0


# --- starting and stopping


def test_sigterm_waits_for_a_running_call_and_takes_no_other(project):
    worker = project.start_celery(*WORKER, "-c1", "--prefetch-multiplier=1")
    running, _ = start_call(project, "hold.s('finish')")

    worker.popen.terminate()
    project.await_event("signal", name="worker_shutting_down")
    waiting = project.send("add.s(1, 2)")
    project.open_gate("finish")

    assert worker.wait() == 0
    assert project.result(running) == ("SUCCESS", "finish")
    assert project.result(waiting).state == "PENDING"
    assert len(project.events("started", id=running)) == 1
    assert len(project.events("signal", name="worker_shutdown")) == 1


def test_replacement_of_a_child_sends_no_worker_ready(project):
    settings = json.dumps({"worker_concurrency": 1, "worker_max_tasks_per_child": 1})
    project.start_celery(*WORKER, "-Qcelery,gpu", SETTINGS=settings)

    pids = {outcome_of(project, "whereabouts.s()").value["pid"] for _ in range(2)}

    assert len(pids) == 2
    assert outcome_of(project, "render.s()") == ("SUCCESS", "rendered")
    assert len(project.events("signal", name="worker_ready")) == 1


@pytest.mark.parametrize("pool", ["threads", "gevent", heavy("solo"), heavy("eventlet")])
def test_pool_without_children(project, pool):
    worker = project.start_celery(*WORKER, "--pool", pool, "-c2")

    _, place = outcome_of(project, "whereabouts.s()")
    chord = outcome_of(project, "celery.chord([add.s(1, 2), retry_twice.s()], total.s())")
    worker.stop()

    assert place["pid"] == worker.popen.pid
    assert chord == ("SUCCESS", 5)


def test_multi_starts_and_stops_a_worker(project):
    files = [f"--pidfile={project.folder}/%n.pid", f"--logfile={project.folder}/%n%I.log"]
    multi = ("-m", "celery", "multi")
    project.run(*multi, "start", "one", "-A", "unchanged", "-c1", *files)
    pid = project.await_event("signal", name="worker_init")["pid"]
    try:
        _, place = outcome_of(project, "whereabouts.s()")
    finally:
        project.run(*multi, "stop", "one", *files)

    assert place["node"].startswith("one@")
    await_true(lambda: is_gone(pid))
