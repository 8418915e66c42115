"""The plug-in of examples/azure, on Azurite."""

import json
import os
import shutil
import socket
import subprocess
import sys
import time
import traceback
from contextlib import closing
from uuid import uuid4

import pytest

from buquet import (
    StoreAccessDenied,
    StoreNotFound,
    StoreUnavailable,
    SubmitUnclear,
    Worker,
    connect,
)
from buquet.store import check_deleting, open_store
from buquet.store.check import check_races
from buquet.store.names import url_of
from buquet.testing.conformance import ForkConformance, StoreConformance
from scripts.soak import Settings, soak
from tests.docs.reading import ROOT
from tests.support import fault_proxy
from tests.support.ports import refusing_port
from tests.support.processes import await_true
from tests.support.s3_servers import S3Server, free_ports
from tests.support.store_plugins import installing_plugins

pytestmark = pytest.mark.heavy

KEY = "dHJpYWw="


def connection_string(endpoint, account="trial", key=KEY):
    return f"BlobEndpoint={endpoint}/{account};AccountName={account};AccountKey={key}"


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture(scope="module")
def azurite(tmp_path_factory):
    """Install the plug-in, start Azurite with a container, and return its endpoint."""
    assert shutil.which("azurite-blob"), (
        "There is no azurite-blob: see docs/internals/releasing.md."
    )
    folder = tmp_path_factory.mktemp("azure")
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", folder]
    subprocess.run([*install, ROOT / "examples/azure"], check=True)
    [port] = free_ports(1)
    command = ["azurite-blob", "--blobHost", "127.0.0.1", "--blobPort", str(port), "--silent"]
    command += ["--inMemoryPersistence", "--disableTelemetry", "--skipApiVersionCheck"]
    environment = os.environ | {"AZURITE_ACCOUNTS": f"trial:{KEY}"}
    endpoint = f"http://127.0.0.1:{port}"
    with installing_plugins(folder), subprocess.Popen(command, env=environment) as server:
        try:
            await_true(lambda: is_listening(port), 90)
            with connect("az://queue", connection_string=connection_string(endpoint)) as queue:
                queue.store.client.create_container()
            yield endpoint
        finally:
            server.kill()


@pytest.fixture
def url(azurite, monkeypatch):
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", connection_string(azurite))
    return f"az://queue/{uuid4()}"


@pytest.fixture
def store(url):
    with connect(url) as queue:
        yield queue.store


def command(*arguments):
    return json.loads(subprocess.check_output([sys.executable, "-m", "buquet", *arguments]))


class TestAzure(StoreConformance, ForkConformance):
    def test_only_one_writer_wins_a_race_and_it_can_be_pruned(self, store):
        check_races(store)
        check_deleting(store)

        assert not store.list("")


def test_it_is_typed():
    mypy = [sys.executable, "-m", "mypy", "examples/azure/buquet_azure"]
    assert subprocess.run(mypy, cwd=ROOT, check=False).returncode == 0


def test_two_accounts_with_the_same_container_have_different_names(azurite):
    strings = (connection_string(azurite, account) for account in ("trial", "other"))
    names = {url_of(open_store("az://queue/a", connection_string=text)) for text in strings}

    assert names == {f"{azurite}/trial/queue/a", f"{azurite}/other/queue/a"}


def test_it_takes_a_credential(azurite):
    credential = {"account_name": "trial", "account_key": KEY}
    with connect("az://queue/own", account_url=f"{azurite}/trial", credential=credential) as queue:
        assert queue.get(queue.submit("mail", 7).id).input == 7


@pytest.mark.parametrize(
    ("container", "key", "error"),
    [("typo", KEY, StoreNotFound), ("queue", "b3RoZXI=", StoreAccessDenied)],
)
def test_a_wrong_container_or_key_is_an_error(azurite, container, key, error):
    text = connection_string(azurite, key=key)
    with connect(f"az://{container}", connection_string=text) as queue, pytest.raises(error):
        queue.submit("mail")


def test_an_error_shows_no_signature(azurite):
    signature = "sv=2024-11-04&sig=hunter2"
    with refusing_port() as port:
        account = f"http://127.0.0.1:{port}/trial"
        queue = connect("az://queue", account_url=account, credential=signature, give_up_after=1)
        with queue, pytest.raises(StoreUnavailable) as caught:
            queue.submit("mail")

    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


BUSY = fault_proxy.refuse("503 Server Busy", "ServerBusy")


@pytest.mark.parametrize("act", [BUSY, lambda exchange: exchange.pause(60)], ids=["503", "hang"])
def test_a_submit_gives_up_in_time(azurite, url, act):
    faults = []
    proxy = fault_proxy.FaultProxy(S3Server(azurite), faults, seed=1)
    text = connection_string(proxy.server.endpoint)
    with closing(proxy), connect(url, connection_string=text, give_up_after=5) as queue:
        queue.submit("mail")
        faults.append(fault_proxy.Fault("outage", act, 1))
        begun = time.monotonic()

        with pytest.raises((StoreUnavailable, SubmitUnclear)):
            queue.submit("mail")

        assert 4 < time.monotonic() - begun < 7


def test_tasks_run_once_although_requests_and_responses_are_lost(azurite, url):
    lost = fault_proxy.Fault("lost", fault_proxy.cut_after, 0.05)
    with (
        fault_proxy.failing(
            S3Server(azurite), lost, fault_proxy.Fault("busy", BUSY, 0.05), seed=1
        ) as proxy,
        connect(url, connection_string=connection_string(proxy.server.endpoint)) as queue,
    ):
        runs = []
        worker = Worker(queue, check=False)
        worker.task("mail")(lambda input: runs.append(input))  # noqa: PLW0108 -- it needs the name
        for number in range(20):
            queue.submit("mail", number)
        worker.run(burst=True)

    assert sorted(runs) == list(range(20))
    assert proxy.hits.keys() == {"lost", "busy"}


def test_a_soak_with_kills_loses_nothing(url, tmp_path):
    settings = Settings(seconds=20, seed=3, lease=4, workers=2, producers=1)

    report = soak(settings, os.environ | {"BUQUET_URL": url}, tmp_path / "log")

    assert report.is_good, report


def test_a_late_task_is_swept_listed_and_copied_to_sqlite_and_back(url, tmp_path):
    with connect(url) as queue:
        late = queue.submit("mail", ttl=1)
        queue.submit("mail", "x" * 500_000)
        await_true(lambda: (queue.now() - late.expires_at).total_seconds() > 1)

    assert command("sweep", "--json", "--url", url)["expired"] == 1
    [expired] = command("list", "--status=expired", "--json", "--url", url)
    assert expired["id"] == late.id

    backup = f"sqlite:///{tmp_path / 'backup.db'}"
    command("copy", "--json", url, backup)
    command("copy", "--json", backup, f"{url}-restored")
    with connect(url) as queue, connect(f"{url}-restored") as restored:
        tasks = {task.id: (task.status, task.input) for task in queue.list()}
        assert {task.id: (task.status, task.input) for task in restored.list()} == tasks
    assert len(tasks) == 2
