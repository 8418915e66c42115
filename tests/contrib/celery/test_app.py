"""The app finds its store, never uses a broker, and says what it can't do."""

import logging
import os
import pickle
import sys
from types import ModuleType

import pytest
from celery import bootsteps, chord
from django.test import override_settings
from flask import Flask

from buquet import ConfigurationError
from buquet.contrib.celery import Celery, startup
from buquet.contrib.django import get_queue
from buquet.contrib.django.apps import check_celery_store
from buquet.contrib.django.config import BACKEND_PATH
from buquet.contrib.django.worker import make_worker
from buquet.contrib.flask import Buquet
from buquet.process.loading import load_worker
from buquet.store.names import url_of
from tests.contrib.celery.apps import declare, declare_tasks, run_all
from tests.support.workers import write_heartbeat

OLD_BROKER = "redis://127.0.0.1:9/0"


@pytest.fixture
def _without_django(monkeypatch):
    monkeypatch.delitem(sys.modules, "buquet.contrib.django")


@pytest.mark.usefixtures("_without_django")
def test_store_is_broker_url_or_else_buquet_url(make_app, monkeypatch, tmp_path):
    monkeypatch.setenv("BUQUET_URL", f"sqlite:///{tmp_path}/default.db")

    named = make_app(broker_url=f"sqlite:///{tmp_path}/named.db")
    old = make_app(broker_url=OLD_BROKER)

    assert url_of(named.queue.store).endswith("named.db")
    assert url_of(old.queue.store).endswith("default.db")


@pytest.mark.usefixtures("_without_django")
def test_app_without_a_store_says_how_to_name_one(make_app):
    tasks = declare_tasks(make_app(broker_url=OLD_BROKER))

    with pytest.raises(ConfigurationError, match="BUQUET_URL or broker_url"):
        tasks.echo.delay()


@pytest.mark.usefixtures("_without_django")
@pytest.mark.parametrize("backend", [None, "cache+memory://"])
def test_eager_tests_need_no_store(make_app, backend):
    app = make_app(
        broker_url=OLD_BROKER,
        result_backend=backend,
        task_always_eager=True,
        task_store_eager_result=True,
        task_serializer="pickle",
    )
    tasks = declare_tasks(app)

    @app.task(bind=True)
    def progress(self):
        self.update_state(state="PROGRESS")
        return 1

    assert chord([progress.s(), tasks.add.s(1, 1)], tasks.total.s()).delay().get() == 3
    assert app.AsyncResult(progress.delay().id).get() == 1
    assert app.AsyncResult("unknown").state == "PENDING"
    assert tasks.fail.delay().failed()


@pytest.mark.usefixtures("_without_django")
def test_apply_and_direct_calls_need_no_store(make_app):
    app = make_app(broker_url=OLD_BROKER)
    progress = declare(app, "a", bind=True)(lambda self: self.update_state(state="PROGRESS") or 1)

    assert (progress.apply().get(), progress()) == (1, 1)


def test_django_worker_runs_celerys_tasks_on_one_thread(make_app):
    app = make_app(broker_url=OLD_BROKER)
    result = declare_tasks(app).add.delay(1, 2)

    worker = make_worker()
    worker.drain()

    assert app.queue is get_queue()
    assert result.get() == 3
    assert (worker.settings.threads, make_worker(threads=4).settings.threads) == (1, 4)


def test_djangos_immediate_mode_runs_celerys_tasks(make_app):
    tasks = declare_tasks(make_app(broker_url=OLD_BROKER))
    backend = {"BACKEND": BACKEND_PATH, "OPTIONS": {"immediate": True}}

    with override_settings(TASKS={"default": backend}):
        header = [tasks.echo.s(1) | tasks.add.s(1), tasks.echo.s(3)]

        assert chord(header, tasks.total.s()).delay().result == 5


def test_django_warns_of_an_app_on_another_store_and_leaves_it_alone(make_app, url, monkeypatch):
    monkeypatch.setattr("buquet.contrib.django.apps.is_test_run", lambda: False)
    make_app(broker_url=OLD_BROKER)
    assert check_celery_store() == []
    declare_tasks(make_app(broker_url=url))

    worker = make_worker()

    assert "add" not in worker.task_types
    assert worker.settings.threads == 8
    assert [message.id for message in check_celery_store()] == ["buquet.W004"]


def test_flask_worker_runs_celerys_tasks_from_the_extensions_queue(make_app, url):
    site = Flask("shop")
    site.config["BUQUET_URL"] = url
    extension = Buquet(site)
    tasks = declare_tasks(make_app(broker_url=OLD_BROKER))

    with site.app_context():
        result = (tasks.echo.s(1) | tasks.add.s(2)).delay()
    extension.worker(site).drain()

    with site.app_context(), extension.queue:
        assert result.get() == 3
        assert len(list(extension.queue.list("completed"))) == 2


def test_flask_command_warns_of_an_app_on_another_store(
    make_app, url, tmp_path, caplog, monkeypatch
):
    monkeypatch.setattr(os, "environ", os.environ.copy())  # the command sets variables
    site = Flask("shop")
    site.config["BUQUET_URL"] = url
    Buquet(site)
    make_app(broker_url=f"sqlite:///{tmp_path}/celery.db")

    site.test_cli_runner().invoke(args=["buquet", "--help"])

    assert "neither run nor show Celery's tasks" in caplog.text


@pytest.mark.parametrize(
    ("settings", "threads"),
    [({"worker_concurrency": 4}, 1), ({"worker_pool": "threads", "worker_concurrency": 4}, 4)],
)
def test_worker_has_threads_only_if_the_pool_had(make_app, settings, threads):
    assert make_app(**settings).worker.settings.threads == threads


def test_default_settings_and_those_without_a_consequence_cause_no_warning(make_app):
    app = make_app(task_acks_late=True, worker_prefetch_multiplier=1, task_track_started=True)
    declare_tasks(app)

    assert list(startup.ignored_settings(app)) == []


def test_settings_without_effect_cause_one_warning_at_startup(
    make_app, sqlite_queue, caplog, record_signal
):
    settings = {
        "result_expires": 3600,
        "result_serializer": "pickle",
        "worker_concurrency": 4,
        "worker_max_tasks_per_child": 100,
        "worker_send_task_events": True,
        "task_send_sent_event": True,
    }
    app = make_app(
        sqlite_queue, broker_transport_options={"queue_order_strategy": "priority"}, **settings
    )
    app.steps["worker"].add(bootsteps.StartStopStep)
    record_signal("heartbeat_sent")
    declare(app, "limited", rate_limit="1/s")(lambda: None)
    result = declare(app, "custom", Request="shop:Request")(lambda: 1).delay()

    app.worker.run(burst=True)

    [warning] = [each.getMessage() for each in caplog.records if each.levelno == logging.WARNING]
    others = ["queue_order_strategy", "Bootsteps", "heartbeat_sent", "limited", "custom"]
    assert [name for name in (*settings, *others) if name not in warning] == []
    assert result.get() == 1


@pytest.mark.parametrize(("own", "count"), [({}, 1), ({"isolate": True}, 0)])
def test_time_limit_causes_a_warning_unless_the_task_is_isolated(make_app, own, count):
    app = make_app(task_time_limit=60, task_annotations={"*": {"buquet": own}})
    declare_tasks(app)

    assert len(list(startup.ignored_settings(app))) == count


@pytest.mark.parametrize(("scheduler", "count"), [({}, 1), ({"beat_scheduler": "django"}, 0)])
def test_django_celery_beat_causes_a_warning_unless_it_is_the_scheduler(
    make_app, monkeypatch, scheduler, count
):
    monkeypatch.setitem(sys.modules, "django_celery_beat", ModuleType("django_celery_beat"))

    assert len(list(startup.ignored_settings(make_app(**scheduler)))) == count


def test_quiet_worker_does_not_log_results(make_app, sqlite_queue, caplog):
    caplog.set_level(logging.NOTSET, "celery.app.trace")  # which restores it afterwards
    caplog.set_level(logging.WARNING, "buquet")
    caplog.set_level(logging.INFO)
    app = make_app(sqlite_queue)
    result = declare_tasks(app).echo.delay("secret")

    app.worker.run(burst=True)

    assert result.get() == "secret"
    assert caplog.records == []


def test_worker_enables_celerys_logger_which_sentry_ignores(
    make_app, sqlite_queue, caplog, monkeypatch
):
    monkeypatch.setattr(logging.getLogger("celery.app.trace"), "disabled", True)
    app = make_app(sqlite_queue)
    declare_tasks(app).fail.delay()

    app.worker.run(burst=True)

    assert [record.name for record in caplog.records] == ["celery.app.trace"]


def test_drain_sends_no_worker_signals(app, record_signal):
    started = record_signal("worker_init")

    declare_tasks(app).echo.delay()
    run_all(app)

    assert started == []


def test_ping_is_answered_for_live_workers(app, clock):
    assert app.control.ping() == []
    write_heartbeat(app.queue, host="web1")

    assert app.control.inspect().ping() == {"celery@web1": {"ok": "pong"}}
    assert app.control.ping(["mail@web1", "mail@web2"]) == [{"mail@web1": {"ok": "pong"}}]
    clock.advance(3600)
    assert app.control.ping() == []


@pytest.mark.parametrize(
    "use",
    [
        lambda app: app.control.inspect().active(),
        lambda app: app.control.rate_limit("echo", "1/s"),
        lambda app: app.control.purge(),
        lambda app: app.connection().channel(),
        lambda app: app.Worker(),
        lambda app: app.Beat(),
    ],
)
def test_features_that_need_a_broker_say_what_to_use(app, use):
    with pytest.raises(ConfigurationError, match="runs on buquet"):
        use(app)


def test_result_can_be_pickled(app):
    result = declare_tasks(app).echo.delay(1)
    run_all(app)

    assert pickle.loads(pickle.dumps(result)).get() == 1


def test_naming_the_app_suggests_its_worker(monkeypatch, app):
    assert isinstance(app, Celery)
    monkeypatch.setattr(startup, "app", app, raising=False)

    with pytest.raises(ConfigurationError, match=r"startup:app\.worker\?"):
        load_worker("buquet.contrib.celery.startup:app")
