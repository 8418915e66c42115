"""The plugins, each tried on a small test run."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[3]

SIGNALS = """
import signal, subprocess, pytest

@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])
def test_child_dies(number):
    with subprocess.Popen(["sleep", "5"]) as child:
        child.send_signal(number)
    assert child.returncode == -number

def test_pytest_survives_a_hangup():
    signal.raise_signal(signal.SIGHUP)
"""

FAILURES = """
import os, select, subprocess, pytest

reader, writer = os.pipe()  # reaches its end once every process that inherited it has ended

def start():
    command = ["sh", "-c", "(sleep 100; touch survived) & echo; wait"]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, pass_fds=[writer])
    process.stdout.readline()
    return process

@pytest.fixture(scope="module")
def server():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        yield process

def test_fails_without_cleanup(request):
    request.getfixturevalue("server")
    assert not start()

def test_fails_in_a_with_block():
    with start():
        assert False

def test_fails_and_kills_only_the_parent():
    process = start()
    try:
        assert False
    finally:
        process.kill()
        process.wait()

def test_only_the_server_is_left(server):
    os.close(writer)
    assert select.select([reader], [], [], 30)[0]
    assert not os.path.exists("survived")
    assert server.poll() is None
"""

SKIPS = """
import pytest

def test_no_browser():
    pytest.skip("There is no browser.")

@pytest.mark.skipif(True, reason="There is no server.")
def test_no_server(): ...

@pytest.mark.xfail
def test_known_bug():
    assert False
"""


def run(plugin: str, code: str, folder: Path, shell: str = '"$@"') -> str:
    """Run tests with one plugin, and return the report. In `shell`, "$@" stands for pytest."""
    (folder / "test_it.py").write_text(code)
    command = [sys.executable, "-m", "pytest", "-q", "-p", f"tests.support.plugins.{plugin}"]
    return subprocess.run(
        ["sh", "-c", shell, "sh", *command],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    ).stdout


def test_children_receive_signals_under_nohup_in_the_background(tmp_path: Path) -> None:
    assert "\n3 passed" in run("processes", SIGNALS, tmp_path, 'nohup "$@" & wait')


def test_a_failed_test_ends_its_processes_but_no_shared_server(tmp_path: Path) -> None:
    assert "\n3 failed, 1 passed" in run("processes", FAILURES, tmp_path)


@pytest.mark.parametrize(
    ("strict", "summary"),
    [("", "3 skipped, 1 xfailed"), ("1", "1 failed, 1 xfailed, 2 errors")],
    ids=["lenient", "strict"],
)
def test_skips_fail_a_strict_run(strict: str, summary: str, tmp_path: Path) -> None:
    (tmp_path / "test_module.py").write_text("import pytest; pytest.importorskip('not_installed')")
    shell = f'STRICT_SKIPS={strict} "$@" --continue-on-collection-errors'

    assert f"\n{summary} in " in run("skips", SKIPS, tmp_path, shell)


def test_durations_include_the_cpu_time_of_child_processes(tmp_path):
    child = "import time\nwhile time.process_time() < 0.3: pass"
    code = f"import subprocess, sys\ndef test(): subprocess.run([sys.executable, '-c', {child!r}])"

    report = run("cpu_times", code, tmp_path, '"$@" --durations=1')

    assert float(re.search(r"by file.*\n +(\S+) s  test_it.py", report)[1]) >= 0.3


TIERS = """
import pytest

def test_quick(): ...

@pytest.mark.each_value_once
@pytest.mark.parametrize("store", ["postgres", "seaweed"])
@pytest.mark.parametrize("size", [1, 2, 3])
def test_server(store, size): ...
"""


@pytest.mark.parametrize(
    ("tier", "cases"),
    [
        ("not long", {"quick"}),
        ("long and not heavy", {"server[1-postgres]", "server[2-seaweed]", "server[3-postgres]"}),
        ("heavy", {"server[1-seaweed]", "server[2-postgres]", "server[3-seaweed]"}),
    ],
)
def test_servers_make_a_test_long_and_repeated_values_make_it_heavy(tmp_path, tier, cases):
    report = run("tiers", TIERS, tmp_path, f'"$@" --collect-only -m "{tier}"')

    assert set(re.findall(r"::test_(.+)", report)) == cases
