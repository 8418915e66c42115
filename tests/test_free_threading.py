"""On free-threaded Python, nothing that a worker imports turns the GIL back on."""

import subprocess
import sys
import sysconfig

import pytest

pytestmark = [pytest.mark.long, pytest.mark.free_threaded]

PROGRAM = """
import importlib, sys
import buquet.cli.commands.worker
from buquet import Worker, connect

importlib.import_module(sys.argv[1])
queue = connect("sqlite:///queue.db")
worker = Worker(queue)
worker.task("check")(lambda _: sys._is_gil_enabled())
task = queue.submit("check")
worker.run(burst=True)
print(queue.get(task.id).output)
"""

if sysconfig.get_config_var("Py_GIL_DISABLED"):

    @pytest.mark.parametrize(
        "module",
        ["contrib.django", "contrib.flask", "contrib.sqlalchemy", "store.s3", "store.postgres"],
    )
    def test_gil_stays_off_in_a_worker(module, tmp_path):
        command = [sys.executable, "-c", PROGRAM, f"buquet.{module}"]

        output = subprocess.check_output(command, cwd=tmp_path, text=True)

        assert output == "False\n"
