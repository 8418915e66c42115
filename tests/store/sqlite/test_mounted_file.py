"""A queue in a real mount namespace, as in a container."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

SUBMIT = """
import logging, sys
import buquet

logging.basicConfig(format="%(levelname)s %(message)s")
with buquet.connect(sys.argv[1]) as queue:
    for _ in range(2):
        queue.submit("greet")
        queue.store.close()
"""


def with_own_mounts() -> tuple[str, ...]:
    """Return the prefix that gives a command a mount namespace. Skip the test if there is none."""
    user = ("--map-root-user",) if os.geteuid() else ()
    prefix = ("unshare", *user, "--mount")
    if not shutil.which("unshare") or subprocess.run([*prefix, "true"], check=False).returncode:
        pytest.skip("This user can't make mount namespaces here.")
    return prefix


def submit_and_examine(folder: Path, set_up: str) -> tuple[str, subprocess.CompletedProcess[str]]:
    """Return the log of a producer, and the result of `doctor`, for `my app/queue.db`."""
    (folder / "host").mkdir()
    (folder / "host/queue.db").touch()
    (folder / "my app").mkdir()
    url = f"sqlite:///{folder}/my app/queue.db"
    script = f'{set_up} && "$0" -c "$1" "$2" 2>log; "$0" -m buquet doctor --url "$2"'
    doctor = subprocess.run(
        [*with_own_mounts(), "sh", "-c", script, sys.executable, SUBMIT, url],
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
    )
    return (folder / "log").read_text(), doctor


@pytest.mark.parametrize(
    "set_up",
    [
        "touch 'my app/queue.db' && mount --bind host/queue.db 'my app/queue.db'",
        "touch x.db && mount --bind host/queue.db x.db && ln -s ../x.db 'my app/queue.db'",
    ],
    ids=["file", "symlink to a mounted file"],
)
def test_file_that_is_mounted_alone_is_refused_and_fails_doctor(tmp_path, set_up):
    log, doctor = submit_and_examine(tmp_path, set_up)

    assert "StoreUnsuitable" in log
    assert "Mount its directory" in log
    assert (tmp_path / "host/queue.db").stat().st_size == 0
    assert doctor.returncode == 1
    assert "fail\tdisk\t" in doctor.stdout
    assert "Mount its directory" in doctor.stdout


@pytest.mark.parametrize(
    "set_up",
    [
        "mount --bind host 'my app'",
        "mount -t tmpfs volume 'my app'",
        "mkdir data && mount --bind host data && ln -s ../data/queue.db 'my app/queue.db'",
    ],
    ids=["directory", "volume", "symlink"],
)
def test_file_in_a_mounted_directory_is_fine(tmp_path, set_up):
    log, doctor = submit_and_examine(tmp_path, set_up)

    assert log == ""
    assert doctor.returncode == 0, doctor.stdout
    assert "ok\tdisk\t" in doctor.stdout


def test_mounts_are_known_if_proc_shows_only_processes(tmp_path):
    """That is systemd's `ProcSubset=pid`."""
    code = "from buquet.store.sqlite.disk import filesystem_of; print(filesystem_of('.'))"
    script = (
        'mount -t proc -o subset=pid proc /proc && mount -t tmpfs volume "$2" && cd "$2" && '
        '"$0" -c "$1"'
    )
    namespaces = (*with_own_mounts(), "--pid", "--fork")

    printed = subprocess.check_output(
        [*namespaces, "sh", "-c", script, sys.executable, code, tmp_path], text=True
    )

    assert printed == "tmpfs\n"
