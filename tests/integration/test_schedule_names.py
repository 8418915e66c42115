"""A schedule's name is part of a key, so each real store must handle the spaces in it."""

import json

import pytest

from buquet import Queue, connect
from buquet.dashboard import Dashboard
from tests.dashboard.browser import TOKEN, Browser
from tests.support.commands import run_on
from tests.support.postgres import postgres_server

NAME = "clean temp  files"


def check_commands_and_dashboard(queue):
    browser = Browser(Dashboard(queue, token=TOKEN, is_local=True))
    browser.send("GET", f"/?token={TOKEN}")

    def press(do):
        page = browser.open("/queue/schedules")
        [name] = [field["value"] for field in page.elements("input") if field["name"] == "name"]
        assert do in [button.get("value") for button in page.elements("button")]
        return browser.post("/queue/schedules", [("name", name), ("do", do)])

    run_on(queue, "schedule", "add", NAME, "--type=clean", "--cron=@yearly")
    assert NAME in run_on(queue, "schedule", "list").stdout
    run_on(queue, "schedule", "disable", NAME)
    assert not json.loads(run_on(queue, "schedule", "show", NAME, "--json").stdout)["is_enabled"]
    press("enable")
    assert queue.schedules.get(NAME).is_enabled
    press("disable")
    assert not queue.schedules.get(NAME).is_enabled
    press("trigger")
    run_on(queue, "schedule", "trigger", NAME)
    assert len(list(queue.list(status="pending"))) == 2
    run_on(queue, "schedule", "delete", NAME)
    assert not list(queue.schedules)
    queue.schedules.save(NAME, "clean", cron="@yearly")
    assert "Delete" not in browser.open("/queue/schedules").text
    press("disable")
    press("delete")
    assert not list(queue.schedules)


def test_name_with_spaces_on_sqlite_and_s3(store):
    check_commands_and_dashboard(Queue(store))


@pytest.fixture
def postgres():
    with postgres_server() as server:
        yield server


def test_name_with_spaces_on_postgresql(postgres):
    with connect(postgres.url()) as queue:
        check_commands_and_dashboard(queue)
