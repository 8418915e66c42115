"""Set up the project of the page "Deployment", with processes in place of containers."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import psutil

from tests.docs.reading import ROOT, blocks, blocks_under, python_under
from tests.support.processes import await_true
from tests.support.s3_servers import free_ports

PAGE = ROOT / "docs" / "deploy.md"
DJANGO = ROOT / "docs" / "django.md"
PLATFORMS = ROOT / "docs" / "platforms.md"
IN_CONTAINER = re.compile(r"^docker compose (?:run|exec) (?:-\S+ )*web ")


class Machine:
    """Runs the page's commands in a folder, and does Docker's part."""

    def __init__(self, folder, services):
        self._folder = folder
        self._services = services
        self._running = []
        [self._port] = free_ports(1)
        environment = os.environ | {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "HOME": str(folder),
            "GUNICORN_CMD_ARGS": f"--bind 127.0.0.1:{self._port}",
        }
        environment.pop("DJANGO_SETTINGS_MODULE", None)
        self._options = {"cwd": folder, "env": environment}

    def run(self, block):
        for line in block.splitlines():
            command = re.sub("/var/backups/.*", "saved.db", IN_CONTAINER.sub("", line))
            match command.split():
                case ["docker", "compose", "up", *_]:
                    self._up()
                case ["docker", "compose", "stop"]:
                    self._stop()
                case _:
                    assert not command.startswith("docker")
                    subprocess.run(["sh", "-c", command], check=True, timeout=60, **self._options)

    def _up(self):
        if not self._running:  # the files don't change in between
            for service in self._services.values():
                self._running.append(psutil.Popen(shlex.split(service["command"]), **self._options))
            if check := self._services["web"].get("healthcheck"):
                test = check["test"].replace("localhost:8000", f"127.0.0.1:{self._port}")
                await_true(lambda: subprocess.call(["sh", "-c", test], **self._options) == 0, 60)

    def _stop(self):
        for process in self._running:
            process.terminate()
            assert process.wait(60) == 0
        self._running.clear()

    def close(self):
        for process in self._running:
            if process.poll() is None:
                for member in (process, *process.children(recursive=True)):
                    member.kill()
                process.wait(60)


def commands_that_create_the_project():
    """Return the Django guide's commands, without the first one, which installs buquet."""
    install, _, create = blocks_under(DJANGO, "A first task", "sh")[0].partition("\n")
    assert install.startswith("pip install")
    return create


def add_the_code_of_the_page(folder, files):
    """Append the manual's code to each of the files, and then the given text."""
    code = [
        *python_under(DJANGO, "A first task"),
        *blocks(PAGE, "python"),
        *python_under(PLATFORMS, "A worker inside the web server"),
    ]
    for name, own in files.items():
        parts = [block for block in code if block.startswith(f"# {name}")]
        with (folder / name).open("a") as file:
            file.write("\n".join([*parts, own]))
