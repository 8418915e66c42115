"""Workers in a process whose threads gevent or eventlet has patched: they work, or they refuse."""

import os
import subprocess
import sys

import pytest

PATCH = {
    "gevent": "from gevent import monkey; monkey.patch_all({})",
    "eventlet": "import eventlet; eventlet.monkey_patch({})",
}

APP = """
{first}
import time
import buquet

queue = buquet.connect(immediate={immediate})
worker = buquet.Worker(queue)
{later}

@worker.task("wait", timeout_seconds=0.2, max_retries=0)
def wait(forever):
    try:
        while forever:
            time.sleep(0.01)
    except BaseException as error:
        print("interrupted by", type(error).__name__)
        raise

if __name__ == "__main__":
    {main}
"""

RUN = """queue.submit("wait", True); print(worker.run(burst=True).done["failed"], "failed")"""


@pytest.fixture(params=PATCH)
def library(request):
    return request.param


@pytest.fixture
def run(tmp_path):
    def run(command="app.py", *, first="", later="", main=RUN, immediate=False):
        app = APP.format(first=first, later=later, main=main, immediate=immediate)
        (tmp_path / "app.py").write_text(app)
        return subprocess.run(
            [sys.executable, "-W", "ignore", *command.split()],
            cwd=tmp_path,
            env=os.environ | {"BUQUET_URL": f"sqlite:///{tmp_path}/queue.db"},
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
        )

    return run


def assert_refused(done, library):
    assert done.returncode != 0
    assert f"{library} has patched the threads of this process" in done.stderr
    assert "thread=False" not in done.stderr  # it breaks the requests to S3


def test_after_an_early_patch_a_worker_runs_and_its_timeouts_reach_handlers(run, library):
    done = run(first=PATCH[library].format(""))

    assert done.stdout == "interrupted by TaskTimeout\n1 failed\n", done.stderr


STUCK = """
buquet.worker.execute.watchdog.GRACE_BEFORE_ABANDON_SECONDS = 0.1

@worker.task("stuck", timeout_seconds=0.1, max_retries=0)
def stuck(_):
    try:
        time.sleep(170)
    except buquet.TaskTimeout:
        time.sleep(171)
"""


def test_an_abandoned_greenlet_shows_its_own_stack(run, library):
    main = 'id = queue.submit("stuck").id; worker.run(burst=True)'
    main += "; print(queue.get(id).last_traceback)"

    done = run(first=PATCH[library].format(""), later=STUCK, main=main)

    assert "in stuck\n    time.sleep(171)" in done.stdout, done.stderr


def test_sigterm_lets_a_running_task_finish(run, library):
    # From another process, so that the signal comes while no greenlet runs.
    stop = "lambda _: os.system(f'(sleep 0.2; kill {os.getpid()}) &') or time.sleep(0.5)"
    later = f'import os; worker.task("stop")({stop}); queue.submit("stop")'

    done = run(first=PATCH[library].format(""), later=later, main="print(worker.run().done)")

    assert (done.returncode, "'completed': 1" in done.stdout) == (0, True), done.stderr


def test_a_late_patch_that_leaves_threads_out_does_no_harm_on_sqlite(run, library):
    done = run(later=PATCH[library].format("thread=False"))

    assert done.stdout == "interrupted by TaskTimeout\n1 failed\n", done.stderr


def test_after_a_late_patch_a_worker_warns_and_its_timeouts_reach_handlers(run, library):
    done = run(first="import buquet.worker; " + PATCH[library].format(""))

    assert done.stdout == "interrupted by TaskTimeout\n1 failed\n", done.stderr
    assert f"{library} has patched threads after buquet was imported" in done.stderr
    assert "thread=False" not in done.stderr


def test_a_worker_that_is_older_than_the_patch_is_refused_only_under_gevent(run):
    assert "1 failed" in run(later=PATCH["eventlet"].format("")).stdout
    assert_refused(run(later=PATCH["gevent"].format("")), "gevent")


def test_a_patch_in_a_startup_hook_is_warned_of(run):
    done = run(later=f"worker.on_startup(lambda: exec({PATCH['gevent'].format('')!r}))")

    assert "gevent has patched threads after buquet was imported" in done.stderr


@pytest.mark.parametrize("command", ["worker", "sweeper"])
def test_a_command_refuses_an_app_that_gevent_patches(run, command):
    done = run(f"-m buquet {command} app:worker", later=PATCH["gevent"].format(""))

    assert_refused(done, "gevent")


def test_the_command_runs_an_app_that_eventlet_patches(run):
    later = PATCH["eventlet"].format("") + '; queue.submit("wait", False)'

    assert "1 completed" in run("-m buquet worker app:worker --burst", later=later).stderr


def test_the_command_refuses_even_an_early_patch(run):
    assert_refused(run("-m gevent.monkey --module buquet worker app:worker"), "gevent")


def test_an_isolated_handler_is_refused_since_its_child_is_patched_late(run):
    later = 'def alone(input): ...\nworker.task("alone", isolate=True)(alone)'
    main = 'queue.submit("alone"); worker.run(burst=True)'
    assert_refused(run(first=PATCH["gevent"].format(""), later=later, main=main), "gevent")


@pytest.mark.each_value_once
@pytest.mark.parametrize("immediate", [False, True], ids=["drain", "immediate mode"])
def test_tasks_still_run_in_the_calling_thread_after_a_late_patch(run, library, immediate):
    drain = "" if immediate else "worker.drain(); "
    main = f'task = queue.submit("wait", False); {drain}print(queue.get(task.id).status)'

    done = run(later=PATCH[library].format(""), main=main, immediate=immediate)

    assert done.stdout == "completed\n", done.stderr


def test_a_producer_that_has_used_s3_before_the_patch_goes_on(run, library, seaweed, monkeypatch):
    for name, value in seaweed.env.items():
        monkeypatch.setenv(name, value)
    submit = f'print(buquet.connect("{seaweed.url()}").submit("wait").status)'

    done = run(later=f"{submit}; {PATCH[library].format('')}", main=submit)

    assert done.stdout == "pending\n" * 2, done.stderr
