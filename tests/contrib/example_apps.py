"""Start the example apps as their READMEs say, and visit them."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from http.cookiejar import CookieJar
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, build_opener

from tests.docs.reading import ROOT

INSTALLS = ("python3 -m venv", ". .venv", "pip install")
"""What the pages begin with, and is there already."""


@contextmanager
def running(commands: str, site: Path) -> Iterator[subprocess.Popen[str]]:
    """Run the commands of a block; the last one goes on until the end."""
    lines = [line for line in commands.splitlines() if not line.startswith(INSTALLS)]
    lines[-1] = f"exec {lines[-1]}"
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = os.environ | {
        "PATH": path,
        "TZ": "UTC",
        "PYTHONPATH": str(ROOT),
        "GUNICORN_CMD_ARGS": "--bind 127.0.0.1:0",
    }
    environment.pop("DJANGO_SETTINGS_MODULE")
    process = subprocess.Popen(
        ["bash", "-euc", "\n".join(lines)],
        cwd=site,
        env=environment,
        stderr=subprocess.PIPE,
        text=True,
    )
    with process:
        try:
            yield process
        finally:
            process.send_signal(signal.SIGTERM)


class Visitor:
    """Fills in the forms of a site."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.opener = build_opener(HTTPCookieProcessor(CookieJar()))

    def see(self, path: str) -> str:
        with self.opener.open(self.url + path, timeout=30) as page:
            text: str = page.read().decode()
            return text

    def post(self, path: str, **fields: str) -> str:
        """Send a form; return the path of the page that follows."""
        hidden = dict(re.findall(r'type="hidden" name="(\w+)" value="(\w+)"', self.see("/")))
        form = urlencode(hidden | fields).encode()
        with self.opener.open(self.url + path, form, timeout=30) as page:
            landed: str = page.url
            return landed.removeprefix(self.url)
