"""The command `buquet dashboard`, over a real socket."""

import re
import signal
import subprocess
import sys
from collections.abc import Callable
from http.client import HTTPConnection
from socket import create_server
from typing import Any

import pytest

from buquet import Queue


@pytest.mark.long
def test_it_prints_a_link_that_opens_the_dashboard_until_it_is_interrupted(
    environment: dict[str, str], queue: Queue
) -> None:
    queue.submit("mail")
    arguments = [sys.executable, "-m", "buquet", "dashboard", "--port", "0"]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True, env=environment) as running:
        assert running.stdout is not None
        link = re.fullmatch(r"http://127\.0\.0\.1:(\d+)(/\?token=.+)\n", running.stdout.readline())
        assert link is not None
        browser = HTTPConnection("127.0.0.1", int(link[1]), timeout=30)

        def get(path: str, **headers: str) -> Any:
            browser.request("GET", path, headers=headers)
            answer = browser.getresponse()
            return answer, answer.read().decode()

        opened, _ = get(link[2])
        cookie = opened.headers["Set-Cookie"].partition(";")[0]
        assert (opened.status, get("/queue")[0].status) == (303, 403)
        assert "mail" in get("/queue", Cookie=cookie)[1]
        assert get("/queue", Cookie=cookie, Host="evil.example")[0].status == 421
        running.send_signal(signal.SIGTERM)
        assert running.wait(30) == 0


def test_missing_file_and_port_in_use_are_reported(
    cli: Callable[..., Any],
) -> None:
    with create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        result = cli("dashboard", "sqlite:///misspelt.db", "--port", str(port))

    assert result.exit_code == 2
    assert "There is no file" in result.stderr
    assert f"can't listen on 127.0.0.1:{port}" in result.stderr
