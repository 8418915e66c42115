"""buquet works on Windows, as far as Wine shows it."""

import re
import shutil
import threading
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import pytest

from buquet.cli.commands import FUNCTION_PATH_BY_COMMAND
from buquet.process.stopping import SIGNAL_DEBOUNCE_SECONDS
from tests.docs.reading import ROOT, blocks

pytestmark = pytest.mark.windows

BUQUET = ("-m", "buquet")
WORKER = (*BUQUET, "worker", "app:worker")
WAYS = {"one": WORKER, "processes": (*WORKER, "--processes", "2"), "library": ("app.py", "run")}


def test_the_tests_that_need_no_server_pass(windows, tmp_path):
    patterns = (
        "contract/test_*.py",
        "core/test_*.py",
        "store/sqlite/test_*.py",
        "store/test_conformance.py",
    )
    files = [each for pattern in patterns for each in sorted(ROOT.glob(f"tests/{pattern}"))]
    names = [each.relative_to(ROOT) for each in files if "import resource" not in each.read_text()]
    pytest_ = ["-m", "pytest", "-q", "-p", "no:cacheprovider", "-p", "buquet.testing.plugin"]
    pytest_ += ["-k", "not moto", "-m", "(not long or on_wine) and not no_wine and not python315"]

    halves = [
        windows.start(
            *pytest_, f"--basetemp=Z:{tmp_path}/{half}", *names[half::2], folder=windows.tree
        )
        for half in (0, 1)
    ]

    for half in halves:
        assert half.end(850) == 0, half.output


def test_the_example_of_the_readme_runs(windows):
    (windows.folder / "tasks.py").write_text(blocks(ROOT / "README.md", "python")[0], "utf-8")

    output = windows.run("tasks.py")

    assert output.split() == ["sent", "to", "ann@example.org", "expired"], output


def test_the_demo_names_the_command_of_windows(windows):
    assert "Your turn: set BUQUET_URL=" in windows.run(*BUQUET, "demo")


def test_the_commands_that_end_by_themselves_work(windows):
    # Without UTF-8 mode, a pipe has the system's code page, which lacks most characters.
    output = windows.run(windows.tree / "tests/windows/commands.py", PYTHONUTF8="0")

    left_out = {each for each in FUNCTION_PATH_BY_COMMAND if f"$ {each}" not in output}
    assert left_out == {"compact", "dashboard", "demo", "sweeper", "tail", "top"}  # see below


def test_a_worker_on_s3_enforces_timeouts(windows, moto, moto_store):
    windows.variables["BUQUET_URL"] = f"s3://{moto_store.bucket}/{moto_store.prefix}"
    windows.variables["BUQUET_ENDPOINT_URL"] = moto.endpoint
    windows.run(*BUQUET, "submit", "--type", "spin", "--max-retries", "0")

    assert "it ran for longer than 0.2 seconds" in windows.run(*WORKER, "--burst")


def test_type_pattern_is_not_glob_expanded_and_ctrl_c_stops_tail(windows):
    with windows.queue() as queue:
        task = queue.submit("app.mail")
    tail = windows.start(*BUQUET, "tail", "--type", "app.*", "--since", "1h")
    tail.await_text(task.id)

    tail.press_ctrl_c()

    assert tail.end() == 0, tail.output


def test_ctrl_c_ends_a_sweeper(windows):
    sweeper = windows.start(*BUQUET, "sweeper")
    sweeper.await_text("INFO")

    sweeper.press_ctrl_c()

    assert sweeper.end() == 0, sweeper.output


def test_q_ends_top_in_a_console(windows):
    # Wine's console looks at the keyboard only after a first read.
    program = "import msvcrt; msvcrt.getch(); from buquet.__main__ import main; main()"
    top = windows.start("-c", program, "top", in_console=True)

    top.type_until_it_ends(b"q")

    assert top.end() == 0, top.output
    assert "workers" in top.output


def test_the_dashboard_serves_pages_and_keeps_its_port(windows):
    dashboard = windows.start(*BUQUET, "dashboard", "--port", "0")
    dashboard.await_text("Press Ctrl-C")
    dashboard.await_text("token=")
    link, port = re.search(r"(http://127.0.0.1:(\d+)\S+)", dashboard.output).groups()

    with build_opener(ProxyHandler({}), HTTPCookieProcessor()).open(link) as page:
        assert b"pending" in page.read()
    assert "can't listen" in windows.run(*BUQUET, "dashboard", "--port", port, code=2)
    dashboard.press_ctrl_c()
    assert dashboard.end() == 0, dashboard.output


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("presses", "status"), [(1, "completed"), (2, "pending")])
def test_ctrl_c_lets_tasks_finish_and_a_second_releases_them(windows, way, presses, status):
    with windows.queue() as queue:
        task = queue.submit("gated")
    worker = windows.start(*WAYS[way], in_console=way == "processes")
    worker.await_text("task has begun")

    worker.press_ctrl_c()
    worker.await_text("is stopping" if way == "library" else "1 task is running")
    if presses == 2:
        threading.Event().wait(SIGNAL_DEBOUNCE_SECONDS + 0.1)  # or the two would count as one
        worker.press_ctrl_c()
    else:
        (windows.folder / "gate").touch()

    assert worker.end() == 0, worker.output
    with windows.queue() as queue:
        assert queue.get(task.id).status == status


@pytest.mark.parametrize(("way", "processes"), [("one", 1), ("processes", 2)])
def test_ctrl_c_ends_an_import_that_hangs(windows, way, processes):
    worker = windows.start(*WAYS[way], SLOW_IMPORT="1")
    worker.await_text("importing", processes)

    worker.press_ctrl_c()

    assert worker.end() == 0, worker.output
    assert "(<module>)" not in worker.output  # where the watchdog would have found the import


def test_a_killed_supervisor_leaves_no_worker(windows):
    supervisor = windows.start(*WAYS["processes"])
    supervisor.await_text("has started", 2)

    supervisor.popen.kill()

    supervisor.end()  # its workers share its pipe
    assert supervisor.output.count("has stopped") == 2


def test_a_change_of_the_source_reloads_the_worker_and_ctrl_c_ends_the_wait_for_a_fix(windows):
    worker = windows.start(*WORKER, "--reload")
    worker.await_text("has started")

    with (windows.folder / "app.py").open("a") as source:
        source.write("1 / 0\n")
    worker.await_text("failed with ZeroDivisionError")
    worker.press_ctrl_c()

    assert worker.end() == 0, worker.output
    assert "WARNING" not in worker.output


def test_two_workers_and_a_producer_lose_nothing_under_kills(windows):
    def numbers(kind):
        return {each.name.partition("-")[2] for each in windows.folder.glob(f"{kind}-*")}

    survivor = windows.start(*WORKER, LEASE="6")
    for first in ("0", "1000"):
        victim = windows.start(*WORKER, LEASE="6")
        victim.await_text("has started")
        producer = windows.start("app.py", "produce", first)
        victim.await_text("completed after", 10)
        for each in (victim, producer):
            each.popen.kill()
        for each in (victim, producer):
            each.end()
    windows.run("app.py", "wait")
    survivor.press_ctrl_c()

    assert survivor.end() == 0, survivor.output
    assert set() < numbers("submitted") <= numbers("ran")
    windows.run(*BUQUET, "compact")
    with windows.queue() as queue:
        assert {each.status for each in queue.list(limit=10_000)} == {"completed"}


def test_isolation_is_refused_at_the_start(windows):
    assert "isolate=True is not supported on Windows" in windows.run(*WORKER, code=2, ISOLATE="1")


def test_a_file_on_a_share_is_refused(windows):
    url = r"sqlite:///\\localhost\share\queue.db"

    assert "network file system" in windows.run(*WORKER, code=5, BUQUET_URL=url)


@pytest.mark.parametrize(
    ("site", "command"), [("django", ["manage.py"]), ("flask", ["-m", "flask", "--app", "club"])]
)
def test_a_site_in_a_venv_runs_its_tasks_in_processes(windows, site, command):
    folder = shutil.copytree(windows.tree / "examples" / site, windows.folder / site)
    windows.run("-m", "venv", "--without-pip", "--system-site-packages", "venv")
    options = {"folder": folder, "python": windows.folder / "venv/Scripts/python.exe"}
    if site == "django":
        windows.run("manage.py", "migrate", "--run-syncdb", **options)
    windows.run(*command, "buquet", "submit", "--type", "report", "--input", "{}", **options)

    output = windows.run(*command, "buquet", "worker", "--burst", "--processes", "1", **options)

    assert "(report) completed" in output
