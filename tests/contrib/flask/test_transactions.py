"""A submit waits for the session's writes, and a successful request or task never loses it."""

import os
from contextlib import suppress

import click
import pytest
from flask import Flask, abort
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import Column, Integer, text, update
from sqlalchemy.orm import Session

from buquet import InvalidOptions, RetryPolicy, connect
from buquet.contrib.flask import Buquet
from buquet.contrib.sqlalchemy import Outbox


class Shop:
    def __init__(self, folder, *, has_outbox):
        self.app = Flask("shop")
        self.app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{folder}/shop.db"
        self.app.config["BUQUET_URL"] = "memory:"
        self.db = SQLAlchemy(self.app)
        self.session = self.db.session

        class Row(self.db.Model):
            id = Column(Integer, primary_key=True)
            count = Column(Integer)

        self.Row = Row
        self.outbox = Outbox(self.db.metadata)
        self.buquet = Buquet()
        self.buquet.init_app(self.app, outbox=self.outbox if has_outbox else None)
        self.job = self.buquet.task("job")(lambda number=0: None)
        with self.app.app_context():
            self.db.create_all()
            self.queue = self.buquet.queue
            self.engine = self.db.engine

    def count_jobs(self):
        """Count the stored tasks, with any that the outbox would still add."""
        self.outbox.forward(self.engine, self.queue)
        return len(list(self.queue.list(task_type="job")))

    def request(self, work):
        self.app.post("/")(lambda: work() or "")
        self.app.test_client().post("/")

    def task(self, work):
        self.buquet.task("outer", max_retries=0)(lambda: work())  # noqa: PLW0108
        self.queue.submit("outer", {})
        self.buquet.worker(self.app).drain()

    def command(self, work):
        self.app.cli.command("work")(work)
        self.app.test_cli_runner().invoke(args=["work"])

    def script(self, work):
        with suppress(ZeroDivisionError), self.app.app_context():
            work()


@pytest.fixture(params=[False, True], ids=["direct", "outbox"])
def shop(request, tmp_path):
    shop = Shop(tmp_path, has_outbox=request.param)
    yield shop
    shop.engine.dispose()


WRITES = {
    "add": lambda shop: shop.session.add(shop.Row()),
    "flush": lambda shop: (shop.session.add(shop.Row()), shop.session.flush()),
    "statement": lambda shop: shop.session.execute(update(shop.Row).values(count=1)),
    "text": lambda shop: shop.session.execute(text("delete from row")),
    "comments": lambda shop: shop.session.execute(text("/* a\nb */ -- c\ndelete from row")),
    "with": lambda shop: shop.session.execute(text("with a as (select 1) delete from row")),
}
IN_EACH_PLACE = pytest.mark.parametrize("place", ["request", "task", "command", "script"])


@pytest.mark.parametrize(("end", "count"), [("commit", 3), ("rollback", 0)])
@pytest.mark.parametrize("write", WRITES)
def test_a_submit_shares_the_fate_of_uncommitted_writes(shop, write, end, count):
    with shop.app.app_context():
        WRITES[write](shop)
        tasks = [shop.job.submit(), *shop.job.submit_many([{"number": 1}, {"number": 2}])]
        assert not list(shop.queue.list())
        getattr(shop.session, end)()

        assert {task.id for task in shop.queue.list()} == {task.id for task in tasks[:count]}
    assert shop.count_jobs() == count


def test_a_submit_does_not_wait_beside_reads_or_after_the_commit(shop):
    with shop.app.app_context():
        shop.session.add(row := shop.Row(count=1))
        shop.session.commit()
        shop.session.execute(text("SELECT 1"))
        row.count = row.count

        assert shop.queue.get(shop.job.submit().id).status == "pending"


def test_a_task_with_a_key_gets_its_id_at_the_commit(shop):
    with shop.app.app_context():
        shop.session.add(shop.Row())
        task = shop.job.using(unique=True).submit()
        with pytest.raises(InvalidOptions, match="unknown until"):
            _ = task.id
        shop.session.commit()

    assert shop.queue.get(task.id) == task


def submit_beside_writes(shop):
    shop.session.add(shop.Row())
    shop.job.submit()


def submit_after_the_last_commit(shop):
    shop.session.add(shop.Row())
    shop.session.commit()
    shop.buquet.submit_on_commit(shop.job.prepare())


def submit_in_a_closed_session(shop):
    with Session(shop.engine) as session:
        shop.buquet.submit_on_commit(shop.job.prepare(), session=session)


@IN_EACH_PLACE
@pytest.mark.parametrize("succeeds", [True, False])
@pytest.mark.parametrize(
    "submit", [submit_beside_writes, submit_after_the_last_commit, submit_in_a_closed_session]
)
def test_a_call_without_a_commit_is_stored_after_a_success(shop, place, submit, succeeds):
    shop.app.teardown_appcontext(lambda _: shop.session.rollback())

    def work():
        submit(shop)
        _ = 1 / succeeds

    getattr(shop, place)(work)

    assert shop.count_jobs() == succeeds


def test_a_commit_in_a_teardown_function_does_not_repeat_a_call(shop):
    shop.app.teardown_request(lambda _: shop.session.commit())

    shop.request(lambda: submit_beside_writes(shop))

    assert shop.outbox.forward(shop.engine, shop.queue) == 0
    assert shop.count_jobs() == 1


def test_a_call_on_commit_is_dropped_with_the_writes_that_it_waits_for(shop, caplog):
    def view():
        shop.buquet.submit_on_commit(shop.job.prepare())
        shop.session.add(shop.Row())

    shop.request(view)

    assert shop.count_jobs() == 0
    assert caplog.text.count("These tasks were not submitted") == 1


def test_an_error_response_is_no_success(shop):
    shop.request(lambda: submit_beside_writes(shop) or abort(409))

    assert shop.count_jobs() == 0


def test_a_command_may_exit_with_the_code_zero(shop):
    shop.command(lambda: submit_beside_writes(shop) or click.get_current_context().exit())

    assert shop.count_jobs() == 1


def test_a_savepoints_rollback_discards_only_its_own_calls(shop):
    def view():
        submit_beside_writes(shop)
        savepoint = shop.session.begin_nested()
        shop.job.submit(1)
        savepoint.rollback()

    shop.request(view)

    assert [task.input for task in shop.queue.list()] == [{}]


def test_a_retry_resumes_from_the_last_committed_step(shop):
    @shop.buquet.task("import", retry_policy=RetryPolicy(initial_seconds=0.001))
    def import_rows(context):
        progress = context.task.last_progress
        for number in range(progress.data if progress else 0, 10):
            shop.session.add(shop.Row(id=number))
            context.report_progress(number / 10, data=number + 1)
            if (number, context.attempt) == (6, 1):
                raise ConnectionError
            if number % 5 == 4:
                shop.session.commit()

    shop.queue.submit("import", {})
    shop.buquet.worker(shop.app).drain(retries=True)

    with shop.app.app_context():
        assert shop.session.query(shop.Row).count() == 10


@pytest.mark.parametrize("is_named", [False, True])
def test_a_test_uses_memory_unless_the_config_names_a_store(tmp_path, monkeypatch, is_named):
    url = f"sqlite:///{tmp_path}/real.db"
    monkeypatch.setitem(os.environ, "BUQUET_URL", url)
    app = Flask("shop")
    app.config.update({"TESTING": True, **({"BUQUET_URL": url} if is_named else {})})

    with app.app_context(), Buquet(app).queue as queue:
        queue.submit("job")

    with connect(url) as real:
        assert len(list(real.list())) == is_named
