"""Alembic's generated migrations leave a queue alone, and still drop the app's old tables."""

import os
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest
import sqlalchemy as sa
from alembic.autogenerate import produce_migrations
from alembic.migration import MigrationContext

import buquet.contrib.alembic  # noqa: F401
from buquet import connect
from tests.docs.reading import ROOT, python_under
from tests.released import RELEASES
from tests.released.snapshots import load
from tests.support.postgres import postgres_server

OLD_TABLE = "CREATE TABLE coupon (code text); CREATE INDEX by_code ON coupon (code)"
COLUMNS = "key text PRIMARY KEY, body bytea, etag text, modified timestamptz"


@pytest.fixture(scope="module")
def postgres():
    with postgres_server() as server:
        yield server


def run_on_sqlite(url, script):
    with closing(sqlite3.connect(url.removeprefix("sqlite:///"))) as file:
        file.executescript(script)


def create_queue(url):
    with connect(url) as queue:
        return queue.submit("job")


def generate(url, metadata=None, **options):
    url = url.replace("postgresql:", "postgresql+psycopg2:")
    with sa.create_engine(url, poolclass=sa.pool.NullPool).connect() as connection:
        context = MigrationContext.configure(connection, opts=options)
        return produce_migrations(context, metadata or sa.MetaData())


def changes(operations):
    diffs = operations.as_diffs()
    return sorted((kind, getattr(item, "fullname", item.name)) for kind, *_, item in diffs)


def assert_drops_only_the_old_table(script):
    assert changes(script.upgrade_ops) == [("remove_index", "by_code"), ("remove_table", "coupon")]
    assert changes(script.downgrade_ops) == [("add_index", "by_code"), ("add_table", "coupon")]


# --- What a migration contains


@pytest.mark.parametrize("release", RELEASES)
def test_sqlite_queue_of_each_release_is_kept(url, release):
    run_on_sqlite(url, ";".join([*load("queues", release)["sqlite"]["schema"], OLD_TABLE]))

    assert_drops_only_the_old_table(generate(url))


@pytest.mark.parametrize(
    "options",
    [
        {"include_name": lambda name, kind, _: name != "theirs" and kind != "column"},
        {"include_name": lambda name, *_: name not in ("theirs", "buquet_by_time")},
        {"include_object": lambda _, name, *__: name not in ("theirs", "etag", "buquet_by_time")},
        {"include_object": lambda _, name, *__: name not in ("theirs", "buquet_objects")},
    ],
    ids=["column names", "index names", "objects", "the queue itself"],
)
def test_the_apps_filters_still_apply(url, options):
    create_queue(url)
    run_on_sqlite(url, f"{OLD_TABLE}; CREATE TABLE theirs (id integer)")

    assert_drops_only_the_old_table(generate(url, **options))


def test_a_model_for_the_queues_table_is_still_compared(url):
    create_queue(url)
    metadata = sa.MetaData()
    sa.Table("buquet_objects", metadata, sa.Column("note", sa.Text))

    assert ("add_column", "note") in changes(generate(url, metadata).upgrade_ops)


def test_a_similar_sqlite_table_is_dropped(url):
    run_on_sqlite(url, "CREATE TABLE cache (key TEXT, etag TEXT, modified INTEGER, body BLOB)")

    assert changes(generate(url).upgrade_ops) == [("remove_table", "cache")]


@pytest.mark.parametrize("include_schemas", [False, True])
def test_postgres_queues_are_kept_under_any_name(postgres, include_schemas):
    url = postgres.create_database()
    postgres.run(url, f"{OLD_TABLE}; CREATE SCHEMA jobs")
    for parameters in ("", "?table=emails", "?table=public.reports", "?table=jobs.coupon"):
        create_queue(url + parameters)

    assert_drops_only_the_old_table(generate(url, include_schemas=include_schemas))


def test_released_and_hand_made_postgres_tables_are_kept(postgres):
    url = postgres.create_database()
    statements = [
        *load("queues", "c73faf53")["postgres"]["schema"],
        f"CREATE TABLE emails ({COLUMNS.replace('text', 'varchar(1024)')})",
        "CREATE INDEX by_time ON emails (modified)",
        "COMMENT ON TABLE emails IS 'Tasks'",
        f"CREATE TABLE shop_buquet (id serial, {COLUMNS.replace('timestamptz', 'timestamp')})",
        OLD_TABLE,
    ]
    postgres.run(url, ";".join(statements))

    assert_drops_only_the_old_table(generate(url))


def test_similar_postgres_tables_are_dropped(postgres):
    url = postgres.create_database()
    columns_by_table = {
        "buquet": "id integer, flowers text",
        "extra_column": f"{COLUMNS}, status integer",
        "missing_column": COLUMNS.replace("etag text,", ""),
        "no_time_zone": COLUMNS.replace("timestamptz", "timestamp"),
        "text_body": COLUMNS.replace("bytea", "text"),
    }
    for table, columns in columns_by_table.items():
        postgres.run(url, f"CREATE TABLE {table} ({columns})")

    found = changes(generate(url).upgrade_ops)

    assert found == [("remove_table", table) for table in columns_by_table]


# --- Real commands, and the order of imports. The comparator can't be unloaded, so each of these
# needs a new process.

APP = """
import os
from flask import Flask
from buquet.contrib.flask import Buquet

def create_app():
    app = Flask(__name__)
    app.config["BUQUET_URL"] = app.config["SQLALCHEMY_DATABASE_URI"] = os.environ["DATABASE_URL"]
    app.config["SQLALCHEMY_BINDS"] = {"other": os.environ["DATABASE_URL"] + "2"}
    Buquet(app)
    from flask_migrate import Migrate
    from flask_sqlalchemy import SQLAlchemy
    Migrate(app, SQLAlchemy(app), render_as_batch=True)
    return app
"""

MIGRATE_FROM_A_SCRIPT = """
import os, sys
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from buquet.contrib.flask import Buquet

app = Flask("shop")
app.config["BUQUET_URL"] = app.config["SQLALCHEMY_DATABASE_URI"] = os.environ["DATABASE_URL"]
db = SQLAlchemy(app)
Buquet(app)
with app.app_context():
    db.engine.connect().close()
    assert not sys.modules.keys() & {"alembic", "mako", "buquet.contrib.alembic"}
import flask_migrate
flask_migrate.Migrate(app, db)
with app.app_context():
    flask_migrate.init()
    flask_migrate.migrate()
"""

ENV = """
import os
import sqlalchemy as sa
from alembic import context

with sa.create_engine(os.environ["DATABASE_URL"]).connect() as connection:
    context.configure(connection, target_metadata=sa.MetaData())
    context.run_migrations()
"""

[LINE_FOR_ENV] = python_under(ROOT / "docs/flask.md", "Database migrations")
KEPT = "Keeping table 'buquet_objects'"


@pytest.fixture
def python(tmp_path, url):
    """Run Python in the app's folder, and return all its output."""

    def run(*arguments):
        result = subprocess.run(
            [sys.executable, *arguments],
            cwd=tmp_path,
            env=os.environ | {"DATABASE_URL": url, "PYTHONPATH": str(ROOT)},
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout + result.stderr

    return run


@pytest.mark.long
def test_flask_db_keeps_the_queues_of_several_databases(python, url, tmp_path):
    (tmp_path / "app.py").write_text(APP)
    task = create_queue(url)
    create_queue(f"{url}2")
    run_on_sqlite(url, OLD_TABLE)
    python("-m", "flask", "db", "init", "--multidb")

    output = python("-m", "flask", "db", "migrate")
    python("-m", "flask", "db", "upgrade")

    [migration] = tmp_path.glob("migrations/versions/*.py")
    assert "drop_table('coupon')" in migration.read_text()
    assert "buquet" not in migration.read_text()
    assert output.count(KEPT) == 2
    assert "No new upgrade operations" in python("-m", "flask", "db", "check")
    with connect(url) as queue:
        assert queue.get(task.id) == task


@pytest.mark.long
def test_alembic_is_not_imported_for_the_app_but_is_noticed_later(python, url):
    create_queue(url)

    output = python("-c", MIGRATE_FROM_A_SCRIPT)

    assert "No changes in schema detected" in output
    assert KEPT in output


@pytest.mark.long
@pytest.mark.parametrize(
    "line",
    [
        LINE_FOR_ENV,
        "import buquet.contrib.flask",
        "import buquet.contrib.sqlalchemy",
        "import buquet; buquet.connect('postgresql://127.0.0.1:1/unused')",
    ],
    ids=["the manual's line", "flask", "sqlalchemy", "a queue on PostgreSQL"],
)
def test_plain_alembic_needs_only_an_import(python, url, tmp_path, line):
    create_queue(url)
    (tmp_path / "alembic/versions").mkdir(parents=True)
    (tmp_path / "alembic/env.py").write_text(line + ENV)
    (tmp_path / "alembic.ini").write_text("[alembic]\nscript_location = alembic\n")

    assert "No new upgrade operations" in python("-m", "alembic", "check")


UPGRADE_THEN_WORK = """
import flask_migrate
from app import create_app

app = create_app()
buquet = app.extensions["buquet"]
buquet.task("job", max_retries=0)(lambda: 1 / 0)
worker = buquet.worker(app)
with app.app_context():
    flask_migrate.init()
    flask_migrate.upgrade()
    task = buquet.queue.submit("job", {}, max_retries=0)
worker.start()
worker.queue.wait(task.id, timeout=60)
worker.stop(wait=True)
"""


@pytest.mark.long
def test_a_worker_in_the_apps_process_logs_after_a_migration(python, tmp_path):
    (tmp_path / "app.py").write_text(APP)

    assert "ZeroDivisionError" in python("-c", UPGRADE_THEN_WORK)


@pytest.mark.long
def test_an_app_with_its_own_alembic_package_starts(python, tmp_path):
    (tmp_path / "alembic").mkdir()
    (tmp_path / "alembic/__init__.py").write_text("print('ours')")

    assert python("-c", "import alembic, buquet.contrib.flask") == "ours\n"
