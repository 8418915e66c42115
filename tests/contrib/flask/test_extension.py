"""A Flask app submits tasks, and a worker runs them in its context."""

import gc
import json
import os
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any
from unittest.mock import patch
from weakref import ref

import pytest
from flask import Flask, current_app

from buquet import ConfigurationError, Sweeper, Task
from buquet.contrib.flask import Buquet
from tests.docs.reading import ROOT, blocks

SHOP = """
from datetime import UTC, datetime

from flask import Flask, current_app

from buquet.contrib.flask import Buquet

FAR_FUTURE = datetime(2100, 1, 1, tzinfo=UTC)  # the test may run at three

buquet = Buquet()


@buquet.periodic("0 3 * * *", name="nightly", arguments={"name": "all"}, starts_at=FAR_FUTURE)
@buquet.task("greet")
def greet(name):
    return f"{current_app.config['GREETING']} {name}"


def create_app(greeting="Hello"):
    app = Flask(__name__)
    app.config.from_mapping(GREETING=greeting, BUQUET_PATH="queue.db")
    buquet.init_app(app)

    @app.post("/greet/<name>")
    def post(name):
        return {"id": greet.submit(name).id}

    return app
"""


@pytest.fixture
def buquet() -> Buquet:
    return Buquet()


def make_app(buquet: Buquet, **config: Any) -> Flask:
    app = Flask("shop")
    app.config.from_mapping({"BUQUET_URL": "memory:"} | config)
    buquet.init_app(app)
    return app


def test_each_attempt_has_an_application_context_of_its_own(buquet: Buquet) -> None:
    app = make_app(buquet, COLOUR="blue")
    seen: list[Any] = []

    @app.teardown_appcontext
    def close(error: BaseException | None) -> None:
        seen.append("closed")

    @buquet.task
    def paint(wall: str) -> str:
        seen.append(wall)
        return f"{wall}: {current_app.config['COLOUR']}"

    with app.app_context():
        tasks = [paint.submit("north"), paint.submit("south")]
        seen.clear()
        buquet.worker(app).drain()

        assert seen[1::2] == ["closed", "closed"]
        assert set(seen[::2]) == {"north", "south"}
        assert buquet.queue.get(tasks[1].id).output == "south: blue"


def test_each_app_has_a_queue_of_its_own(buquet: Buquet) -> None:
    apps = [make_app(buquet), make_app(buquet)]

    @buquet.task
    def job() -> None: ...

    with apps[0].app_context():
        job.submit()
        assert len(list(buquet.queue.list())) == 1
    with apps[1].app_context():
        assert list(buquet.queue.list()) == []


def test_hooks_have_an_application_context_too(buquet: Buquet) -> None:
    app = make_app(buquet)
    seen: list[str] = []

    @buquet.task
    def paint() -> None: ...

    worker = buquet.worker(app)

    @worker.on_startup
    @worker.on_shutdown
    def note() -> None:
        seen.append(current_app.name)

    @worker.on_success
    def noted(task: Task) -> None:
        seen.append(f"{task.status} in {current_app.name}")

    @worker.on_expired
    def again(task: Task) -> None:
        paint.submit()

    with app.app_context():
        paint.using(ttl_seconds=0).submit()
    worker.drain()
    worker.drain()

    assert sorted(seen) == ["completed in shop", *["shop"] * 4]


@pytest.mark.long
def test_a_queue_does_not_keep_its_app_alive(buquet: Buquet) -> None:
    app = make_app(buquet)
    queue, there = buquet._queue_of(app), ref(app)
    task = queue.submit("paint", ttl_seconds=0)
    expired: list[str] = []
    queue.on_expired(lambda task: expired.append(task.id))
    del app
    gc.collect()

    assert there() is None
    Sweeper(queue).sweep_once()
    assert expired == [task.id]


def test_in_immediate_mode_a_request_has_its_tasks_run_before_it_is_answered(
    buquet: Buquet,
) -> None:
    app = make_app(buquet, BUQUET_IMMEDIATE=True)

    @buquet.task
    def add(a: int, b: int) -> int:
        return a + b

    @app.post("/add")
    def post() -> dict[str, Any]:
        return {"sum": add.submit(1, 2).result()}

    assert app.test_client().post("/add").json == {"sum": 3}


def test_queue_requires_context_of_an_initialized_app(buquet: Buquet) -> None:
    make_app(buquet)

    with pytest.raises(RuntimeError, match="application context"):
        _ = buquet.queue
    with Flask("other").app_context(), pytest.raises(ConfigurationError, match="init_app"):
        _ = buquet.queue


def test_an_app_is_set_up_once_and_with_options_that_exist(buquet: Buquet) -> None:
    app = make_app(buquet)

    with pytest.raises(ConfigurationError, match="twice"):
        buquet.init_app(app)
    with pytest.raises(ConfigurationError, match=r"in app\.config: Unknown option 'colour'"):
        make_app(Buquet(), BUQUET_COLOUR="blue")


@pytest.mark.long
def test_the_command_line_of_flask_runs_the_tasks_of_an_app_factory(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])}
    environment.pop("BUQUET_URL", None)

    def flask(*arguments: str) -> str:
        command = [sys.executable, "-m", "flask", "--app", "shop:create_app('Hi')", *arguments]
        done = subprocess.run(
            command,
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            check=False,
            text=True,
            timeout=60,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    submitted = [
        flask("buquet", "submit", "-t", "greet", "-i", json.dumps({"name": name})).strip()
        for name in ("Ada", "Bob")
    ]
    flask("buquet", "--quiet", "worker", "--burst", "--processes", "1")

    done = [json.loads(flask("buquet", "--json", "status", task_id)) for task_id in submitted]
    assert [task["output"] for task in done] == ["Hi Ada", "Hi Bob"]
    assert sorted(flask("buquet", "list", "--queue-name=default", "--fields=id").split()) == sorted(
        submitted
    )
    assert "greet\ttasks\t1 completed\n" in flask("buquet", "report", "--arg", "name=Ada")
    assert "buquet" in flask("--help")
    assert "nightly" in flask("buquet", "schedule", "sync")


def test_the_command_line_of_flask_looks_for_a_bucket_where_the_app_does() -> None:
    app = Flask("shop")
    app.config.from_mapping(
        BUQUET_URL="s3://my-bucket",
        BUQUET_ENDPOINT_URL="http://127.0.0.1:1",
        BUQUET_REGION_NAME="fr-par",
    )
    Buquet(app)
    keys = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test"}

    # A command exports its settings to the environment.
    with patch.dict(os.environ, keys), app.app_context():
        done = app.test_cli_runner().invoke(args=["buquet", "list"])

    assert "(region 'fr-par', endpoint 'http://127.0.0.1:1') can't be reached" in done.stderr
    # That thread would end pytest a few seconds later.
    assert "buquet-last-resort" not in [each.name for each in threading.enumerate()]


def test_the_dashboard_is_mounted_as_its_page_says(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    page: dict[str, Any] = {"__name__": "__main__"}
    exec(blocks(ROOT / "docs" / "dashboard.md", "python")[0], page)
    browser = page["app"].test_client()
    cancelled = []
    page["buquet"].on_cancelled(cancelled.append)
    with page["app"].app_context():
        task = page["buquet"].task("send_email")(lambda: None).submit()

    assert browser.get("/tasks/").status_code == 403
    with browser.session_transaction() as session:
        session.update(user="ann", is_admin=True)
    assert "send_email" in browser.get("/tasks/queue").text
    assert "send_email" in browser.get("/tasks/queue/report").text
    browser.post(
        "/tasks/queue/change",
        data={"id": task.id, "do": "cancel"},
        headers={"Sec-Fetch-Site": "same-origin"},
    )

    assert [(each.id, each.cancelled_by) for each in cancelled] == [(task.id, "ann")]
