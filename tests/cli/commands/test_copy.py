import json

import pytest

from buquet import connect
from tests.fleet.fleet import PRICES
from tests.support.workers import write_heartbeat


@pytest.fixture
def backup(tmp_path):
    return f"sqlite:///{tmp_path / 'backup.db'}"


def test_copy_reports_how_much_it_copied(cli, queue, url, backup):
    task = queue.submit("email")

    first, second = cli("copy", url, backup), cli("copy", url, backup, "--json")

    assert (first.exit_code, first.stderr) == (0, "")
    assert first.stdout.startswith("objects: 1\n")
    assert json.loads(second.stdout)["objects"] == 0
    with connect(backup) as copied:
        assert copied.get(task.id) == task


def test_a_conflict_is_named_and_fails_the_command(cli, queue, url, backup):
    task = queue.submit("email", 1, unique="key")
    with connect(backup) as other:
        other.submit("email", 2, unique="key")

    result = cli("copy", url, backup)

    assert result.exit_code == 1
    assert "both sides" in result.stderr
    assert task.id in result.stderr


@pytest.mark.parametrize("exists", [False, True])
def test_copy_fails_if_source_has_no_queue(cli, url, backup, tmp_path, exists):
    if exists:
        (tmp_path / "queue.db").touch()

    result = cli("copy", url, backup)

    assert result.exit_code != 0
    assert "No queue found" in result.stderr
    assert not (tmp_path / "backup.db").exists()


def test_copy_reports_live_workers_on_source_or_target(cli, queue, url, backup):
    write_heartbeat(queue)

    assert "The source is in use" in cli("copy", url, backup).stderr
    assert "The target has live workers" in cli("copy", backup, url).stderr


def test_it_says_that_the_copy_is_paused(cli, queue, url, backup):
    queue.pause("email")

    assert "Paused: email." in cli("copy", url, backup).stderr


@pytest.mark.long
def test_a_dry_run_gives_the_price_of_the_requests(cli, queue, url, moto, monkeypatch):
    for number in range(10):
        queue.submit("email", number)
    monkeypatch.setenv("BUQUET_ENDPOINT_URL", moto.endpoint)
    target = moto.url()

    dry = json.loads(cli("copy", url, target, "--dry-run", "--json").stdout)

    assert dry["objects"] == 10
    assert 10 * PRICES["put"] < dry["dollars"] < 20 * PRICES["put"]
    with connect(target) as untouched:
        assert not untouched.store.list("")
