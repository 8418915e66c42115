import json
import logging
from collections.abc import Callable
from typing import Any

import pytest

from tests.support.helpers import wait_until
from tests.support.s3_servers import S3Server

Cli = Callable[..., Any]


def sweep_and_list(cli, url):
    cli("sweep", "--url", url)
    return cli("list", "-s", "expired", "--url", url).stdout


def test_the_commands_do_the_same_on_s3(
    cli: Cli, command: Cli, worker_module: str, moto: S3Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = moto.url()
    for name, value in moto.env.items():
        monkeypatch.setenv(name, value)
    task_id = cli("submit", "-t", "good", "-i", "1", "--url", url).stdout.strip()
    late = cli("submit", "-t", "fax", "--ttl", "0", "--url", url).stdout.strip()

    worked = command("worker", worker_module, "--burst", "--json", "--url", url, env=moto.env)
    # Each connection knows the bucket's time to a second, so the first sweep may come too early.
    wait_until(lambda: "fax" in sweep_and_list(cli, url))

    assert json.loads(worked.stdout)["completed"] == 1
    assert 'output: {"got": 1}\n' in cli("status", task_id[:12], "--url", url).stdout
    assert sweep_and_list(cli, url).startswith(f"{late}\texpired\tfax\t")


def test_a_worker_does_not_wait_for_a_bucket_that_is_not_there(
    command: Cli, worker_module: str, moto: S3Server, caplog: pytest.LogCaptureFixture
) -> None:
    result = command("worker", worker_module, "--url", "s3://no-such-bucket-here", env=moto.env)

    assert result.exit_code == 5
    assert "The bucket 'no-such-bucket-here'" in result.stderr
    assert "does not exist. Create it" in result.stderr
    assert "will retry" not in caplog.text


@pytest.mark.parametrize(
    ("on", "change", "told"),
    [
        ("moto", {"url": "s3://no-such-bucket-here"}, "no-such-bucket-here"),
        ("seaweed", {"AWS_SECRET_ACCESS_KEY": "wrong"}, "buquet: "),
    ],
)
def test_a_bucket_that_can_not_be_used_is_reported_in_one_line(
    command: Cli,
    request: pytest.FixtureRequest,
    on: str,
    change: dict[str, str],
    told: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    server: S3Server = request.getfixturevalue(on)
    env = {"BUQUET_URL": server.url()} | server.env | change

    result = command("list", "--url", env.pop("url", env["BUQUET_URL"]), env=env)

    assert (result.exit_code, result.stdout) == (5, "")
    assert told in result.stderr
    assert len(result.stderr.splitlines()) == 1
    assert [each for each in caplog.records if each.levelno >= logging.WARNING] == []
