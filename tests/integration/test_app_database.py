"""A queue in a Flask app's PostgreSQL database survives a migration, and the manual's backups."""

import json
import os
import subprocess
import sys

import pytest

from buquet import connect
from tests.docs.reading import ROOT
from tests.docs.running import run_block
from tests.support.postgres import postgres_programs, postgres_server
from tests.support.processes import await_true

MOVING = ROOT / "docs" / "moving.md"

APP = """
import os
from datetime import UTC, datetime
from flask import Flask
from flask_migrate import Migrate
from flask_sqlalchemy import SQLAlchemy
from buquet.contrib.flask import Buquet

app = Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = os.environ["BUQUET_URL"]
db = SQLAlchemy(app)
Migrate(app, db)
buquet = Buquet(app)

class Reminder(db.Model):
    id = db.Column(db.Integer, primary_key=True)
    customer = db.Column(db.Integer)

@buquet.task
def remind(customer: int):
    db.session.add(Reminder(customer=customer))
    db.session.commit()

@buquet.periodic(cron="@daily", starts_at=datetime(2100, 1, 1, tzinfo=UTC))
@buquet.task
def clean_up():
    pass

@app.cli.command()
def submit():
    for customer in range(10):
        ttl = 1 if customer < 4 else 86400
        print(buquet.submit_on_commit(remind.using(ttl=ttl).prepare(customer)))
    db.session.commit()
"""


@pytest.fixture(scope="module")
def postgres():
    with postgres_server() as server:
        for role in ("shop", "staging"):
            server.run(server.url(), f"CREATE ROLE {role} LOGIN PASSWORD 'secret'")
        yield server


def create_database(postgres, owner):
    return postgres.create_database(f"OWNER {owner}").replace("postgres@", f"{owner}:secret@")


@pytest.fixture
def url(postgres, monkeypatch):
    url = create_database(postgres, "shop")
    monkeypatch.setenv("DATABASE_URL", url)
    monkeypatch.setenv("PATH", str(postgres_programs()), prepend=os.pathsep)
    return url


def test_tasks_expire_or_run_once_after_a_migration_and_a_restore(postgres, url, tmp_path):
    def run(command):
        sqlalchemy_url = url.replace("postgresql:", "postgresql+psycopg2:")
        environment = os.environ | {"BUQUET_URL": sqlalchemy_url, "PYTHONPATH": str(ROOT)}
        arguments = [sys.executable, "-m", *command.split()]
        return subprocess.check_output(arguments, cwd=tmp_path, env=environment, text=True)

    def listed(status):
        return sorted(
            task["id"] for task in json.loads(run(f"buquet list --status {status} --json"))
        )

    (tmp_path / "app.py").write_text(APP)
    run("flask buquet worker --burst")  # saves the schedule
    ids = run("flask submit").split()
    late, others = ids[:4], ids[4:]

    for step in ("init", "migrate", "upgrade"):
        run(f"flask db {step}")
    run_block(MOVING, "--file=backup.dump", tmp_path)
    postgres.run(url, "DROP TABLE buquet_queue.buquet, reminder, alembic_version")
    run("flask buquet worker --burst")  # too early, so its schedule collides with the dump's
    assert postgres.run(url, "SELECT to_regclass('buquet_queue.buquet')") == "buquet_queue.buquet"
    run_block(MOVING, '--dbname="$DATABASE_URL"', tmp_path)
    with connect(url) as queue:
        await_true(lambda: all(queue.get(each).is_expired_at(queue.now()) for each in late))
    run("buquet sweep")

    assert listed("expired") == sorted(late)
    run("flask buquet worker --burst")
    assert listed("completed") == sorted(others)
    reminded = postgres.run(url, "SELECT customer FROM reminder ORDER BY customer")
    assert reminded.split() == ["4", "5", "6", "7", "8", "9"]


def test_a_copy_for_staging_has_the_apps_data_but_no_tasks(postgres, url, tmp_path, monkeypatch):
    staging = create_database(postgres, "staging")
    monkeypatch.setenv("STAGING_URL", staging)
    postgres.run(url, "CREATE SCHEMA jobs")
    for table in ("customer", "buquet_outbox"):
        postgres.run(url, f"CREATE TABLE {table} AS SELECT 1 AS id")
    for queue_url in (url, f"{url}?table=jobs.buquet", staging):
        with connect(queue_url) as queue:
            queue.submit("remind")

    run_block(MOVING, "--exclude-table-data", tmp_path)

    expected = {
        "customer": "1",
        "buquet_queue.buquet": "0",
        "jobs.buquet": "0",
        "buquet_outbox": "0",
    }
    counts = {table: postgres.run(staging, f"SELECT count(*) FROM {table}") for table in expected}
    assert counts == expected
    with connect(staging) as queue:
        task = queue.submit("remind")
        assert list(queue.list()) == [task]
