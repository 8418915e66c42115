"""A function of `django.tasks` can do what a `@tasks.task` can."""

import sys
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import timedelta
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from textwrap import dedent
from types import ModuleType
from typing import Any
from unittest.mock import patch

import pytest
from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import transaction
from django.tasks.backends.base import BaseTaskBackend
from django.test import override_settings
from django.utils.functional import SimpleLazyObject

from buquet import ConfigurationError, Limit, Queue, Submission
from buquet.client.schedule_sync import sync_schedules
from buquet.contrib.django import get_queue, results, submit_on_commit, tasks
from buquet.contrib.django.compat import InvalidTask
from buquet.contrib.django.worker import make_worker
from buquet.core import keys
from buquet.core.iterables import read_iterators
from buquet.testing import FakeClock, assert_submitted
from tests.contrib.django.project.settings import BACKEND
from tests.contrib.django.project.shop.tasks import add, note, task, thumbnail

Deploy = Callable[[str], Any]

PACKAGES = [name for name in ("django.tasks", "django_tasks") if find_spec(name)]
MEMORY = {"BACKEND": BACKEND, "QUEUES": ["default", "mail"], "OPTIONS": {"url": "memory:"}}
IMMEDIATE = {"BACKEND": BACKEND, "QUEUES": [], "OPTIONS": {"url": "memory:", "immediate": True}}


@pytest.fixture(autouse=True)
def _settings() -> Iterator[None]:
    with override_settings(
        TASKS={"default": MEMORY, "far": MEMORY | {"OPTIONS": {"url": "memory:", "by": "far"}}}
    ):
        yield


@pytest.fixture
def deploy(monkeypatch: pytest.MonkeyPatch) -> Deploy:
    """Replaces the module `jobs` with one of this source."""

    def load(source: str) -> ModuleType:
        module = ModuleType("jobs")
        monkeypatch.setitem(sys.modules, "jobs", module)
        monkeypatch.setattr(tasks, "schedules", {})
        monkeypatch.setattr(results, "_paths_by_alias", {})
        vars(module).update(task=task, tasks=tasks, Limit=Limit)
        exec(dedent(source), vars(module))
        return module

    return load


# --- options


def test_a_rate_holds_back_only_its_own_function(deploy: Deploy, buquet_queue: Queue) -> None:
    jobs = deploy("@tasks.options(rate='1/h')\n@task\ndef slow(): ...")
    buquet_queue.submit_many([jobs.slow.prepare(), add.prepare(1, 2)] * 3)

    make_worker().drain()

    assert [each.name for each in buquet_queue.list("pending")] == ["jobs.slow"] * 2


def test_options_and_settings_take_iterators(deploy: Deploy) -> None:
    options = {"url": "memory:", "retry_on": iter([KeyError]), "max_retries": 1}
    backend = MEMORY | {"QUEUES": iter(["default"]), "OPTIONS": options}
    with override_settings(TASKS={"default": backend}):
        jobs = deploy("""
            @tasks.options(give_up_on=iter([OSError]), aliases=iter(["jobs.old"]))
            @task
            def fail(): raise KeyError
        """)
        first = get_queue().submit("first")
        later = jobs.fail.using(depends_on=iter([first]))
        ids = [each.enqueue().id for each in (later, later, jobs.fail)]

        make_worker(queue_names=iter(["default"])).drain(retries=True)

        found = [(list(each.depends_on), each.attempt) for each in map(get_queue().get, ids)]
    assert found == [([first.id], 0), ([first.id], 0), ([], 2)]


def test_a_lazy_option_stays_lazy():
    calls = []

    read_iterators({"session": SimpleLazyObject(lambda: calls.append(1))})

    assert not calls


def test_the_context_reports_progress_and_sees_a_cancel(deploy: Deploy) -> None:
    jobs = deploy("""
        from threading import Event

        @tasks.options(timeout_seconds=30, max_retries=0)
        @task(takes_context=True)
        def export(context):
            context.report_progress(0.5, "half")
            while not Event().wait(0.01):
                context.raise_if_cancelled()
                if progress := context.queue.progress(context.task_result.id):
                    context.queue.cancel(context.task.id, reason=progress.text)
    """)
    result = jobs.export.enqueue()

    # Frequent heartbeats publish the progress. A short lease would lapse on a busy machine.
    with patch("buquet.worker.liveness.heartbeat.BEATS_PER_LEASE", 600):
        make_worker(lease=timedelta(seconds=60)).run(burst=True)

    stored = get_queue().get(result.id)
    assert stored.status == "cancelled"
    assert "half" in [each.details.get("reason") for each in stored.history]


def test_options_do_no_harm_under_a_backend_of_django(deploy: Deploy) -> None:
    backend = BaseTaskBackend.__module__.replace("base", "immediate.ImmediateBackend")
    with override_settings(TASKS={"default": {"BACKEND": backend}}):
        jobs = deploy("""
            calls = []

            @tasks.periodic("@daily")
            @tasks.options(concurrency=1, max_retries=5)
            @task
            def ping():
                calls.append(1)
        """)
        jobs.ping.using(ttl_seconds=5).enqueue()
        submit_on_commit(jobs.ping.prepare())

    assert jobs.calls == [1, 1]


@pytest.mark.parametrize(
    ("decorators", "error", "told"),
    [
        ("tasks.options(rat='1/s'); task", TypeError, "Did you mean 'rate'"),
        ("tasks.options(concurrency=0); task", InvalidTask, "at least 1"),
        ("tasks.options(limit=Limit('a', rate='1/s', per='b')); task", InvalidTask, "per 'b'"),
        ("tasks.options(fair='b'); task", InvalidTask, "fair of job needs 'b'"),
        ("task; tasks.options(rate='1/s')", ConfigurationError, "above Django's @task"),
        ("tasks.options(); tasks.periodic('@daily'); task", ConfigurationError, "would miss"),
        ("tasks.periodic('@daily', arguments={'a': 1}); task", TypeError, "'a'"),
        ("tasks.periodic('@daily'); tasks.periodic('@hourly'); task", ConfigurationError, "Two"),
        (
            "tasks.periodic('@daily'); tasks.options(unique=True); task",
            ConfigurationError,
            "unique",
        ),
        (
            "tasks.periodic('@daily'); tasks.options(aliases=['a.b']); task",
            ConfigurationError,
            "name='a.b'",
        ),
        ("lambda it: it.using(rate='1/s'); task", TypeError, "applies to all calls"),
        ("tasks.task(rate='1/s'); task", ConfigurationError, "@tasks.options"),
    ],
)
def test_a_wrong_declaration_is_refused(
    deploy: Deploy, decorators: str, error: type[Exception], told: str
) -> None:
    with pytest.raises(error, match=told):
        deploy("".join(f"@{each}\n" for each in decorators.split("; ")) + "def job(): ...")


def test_a_call_is_found_by_its_arguments(buquet_queue: Queue) -> None:
    result = add.enqueue(1, two=2)

    assert assert_submitted(buquet_queue, add, {"one": 1, "two": 2}).id == result.id
    assert assert_submitted(buquet_queue, "django:default", {"args": [1]}).id == result.id
    with pytest.raises(AssertionError, match=r"shop\.tasks\.add \{'one': 1, 'two': 2\}"):
        assert_submitted(buquet_queue, note)


def test_a_prepared_call_goes_to_its_backend_on_commit() -> None:
    far = add.using(backend="far", queue_name="mail", priority=3, max_retries=7)
    with transaction.atomic():
        task_id = submit_on_commit(far.prepare(1, 2))
        assert list(get_queue("far").list()) == []

    make_worker("far").drain()

    stored = get_queue("far").get(task_id)
    assert (stored.task_type, stored.priority, stored.max_retries) == ("django:mail", 3, 7)
    assert far.get_result(task_id).return_value == 3


def test_workers_share_a_limit_for_each_value(deploy: Deploy, buquet_queue: Queue) -> None:
    jobs = deploy("""
        @tasks.options(limit=Limit("api", rate="1/h", per="shop"))
        @task(takes_context=True)
        def sync(context, shop="north"):
            return shop
    """)
    for call in (jobs.sync.prepare(), jobs.sync.prepare("north"), jobs.sync.prepare(shop="south")):
        submit_on_commit(call)
        make_worker().drain()

    assert sorted(each.output for each in buquet_queue.list("completed")) == ["north", "south"]


def test_tenant_comes_from_fair_option_of_function_or_site(
    deploy: Deploy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tasks, "handlers", {})
    options = {"url": "memory:", "fair": "shop"}
    with override_settings(TASKS={"default": MEMORY | {"OPTIONS": options}}):
        jobs = deploy("""
            @task
            def sync(shop): ...

            @tasks.options(fair="store")
            @task(takes_context=True)
            def ship(context, store): ...

            @tasks.task
            def count(shop): ...

            @task
            def misfit(store): ...
        """)
        jobs.sync.enqueue("north")
        jobs.count.submit("north")
        with transaction.atomic():
            submit_on_commit(jobs.ship.prepare(store="north"))
            submit_on_commit(jobs.sync.prepare("south"))
        with pytest.raises(InvalidTask, match="fair of misfit needs 'shop'"):
            jobs.misfit.enqueue("north")
        entries = [keys.parse_entry(each.key) for each in get_queue().store.list(keys.READY)]

    assert sorted(Counter(entry.tenant for entry in entries if entry).values()) == [1, 3]


@pytest.mark.parametrize("backend", [MEMORY, IMMEDIATE], ids=["drained", "immediate"])
def test_a_function_waits_for_results_and_for_ids_from_before_the_commit(
    deploy: Deploy, backend: dict[str, Any]
) -> None:
    jobs = deploy("""
        @task(takes_context=True, priority=100)
        def total(context):
            return sum(each.output for each in context.dependencies)
    """)
    with override_settings(TASKS={"default": backend}):
        with transaction.atomic():
            steps = [add.enqueue(1, 2), submit_on_commit(add.prepare(3, 4))]
            steps.append(submit_on_commit(jobs.total.using(depends_on=steps).prepare()))
        last = jobs.total.using(depends_on=steps).enqueue()
        if backend is MEMORY:
            make_worker().drain()

        assert jobs.total.get_result(last.id).return_value == 20


def test_backends_on_one_store_share_the_keys_of_a_function() -> None:
    with override_settings(TASKS={"default": MEMORY, "other": MEMORY}):
        for key in ({"unique": True}, {"idempotency_key": "key"}):
            first = add.using(backend="other", **key).enqueue(1, 2)

            assert add.using(**key).enqueue(1, 2).id == first.id


def test_a_call_in_the_store_of_another_backend_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    near = MEMORY | {"OPTIONS": {"url": "memory:", "by": "near", "max_retries": 9}}
    with override_settings(TASKS={"default": near, "far": MEMORY}):
        [stored] = get_queue().submit_many([add.using(backend="far").prepare(1, 2)])

    assert stored.max_retries == 3
    assert "get_queue('far')" in caplog.text


def test_shared_headers_override_declared_headers_but_not_those_of_middleware(
    deploy: Deploy,
) -> None:
    jobs = deploy("@tasks.options(headers={'team': 'declared'})\n@task\ndef job(): ...")
    queue = get_queue()

    @queue.middleware
    def add_user(submission: Submission) -> Iterator[None]:
        submission.headers.setdefault("user", "middleware")
        yield

    [stored] = queue.submit_many([jobs.job.prepare()], headers={"team": "shared", "user": "shared"})

    assert stored.headers == {"team": "shared", "user": "middleware"}


# --- schedules

DIGEST = """
    @tasks.periodic("0 3 * * *", arguments={"to": "all"})
    @tasks.options(max_retries=7, ttl_seconds=60)
    @task(queue_name="mail", priority=3)
    def digest(to):
        return to
"""


def test_a_schedule_runs_a_function_with_its_options(
    deploy: Deploy, buquet_queue: Queue, buquet_clock: FakeClock
) -> None:
    jobs, worker = deploy(DIGEST), make_worker(queue_names=["mail"])
    (schedule,) = worker.declare_schedules()
    due = schedule.next_run(buquet_queue.now())
    buquet_clock.advance(seconds=(due - buquet_queue.now()).total_seconds())

    buquet_queue.schedules.plan()
    worker.drain()

    run = assert_submitted(buquet_queue, jobs.digest)
    assert (run.priority, run.max_retries, run.expires_at) == (3, 7, due + timedelta(minutes=1))
    assert jobs.digest.get_result(run.id).return_value == "all"


def test_a_schedule_is_saved_in_the_store_of_its_backend_until_it_is_dropped(
    deploy: Deploy,
) -> None:
    deploy(DIGEST.replace("priority=3", "backend='far'"))
    assert make_worker().declare_schedules() == []
    make_worker("far").declare_schedules()

    deploy("")

    report = sync_schedules(get_queue("far"), make_worker("far").declarations(), prune=True)
    assert report.deleted == ["jobs.digest"]


@pytest.mark.parametrize(
    ("timing", "zone"),
    [
        ('"0 3 * * *"', "Asia/Tokyo"),
        ('"0 3 * * *", timezone="UTC"', "UTC"),
        ('"TZ=Europe/Berlin 0 3 * * *"', "Europe/Berlin"),
        ("every=60", "UTC"),
    ],
)
def test_a_cron_line_defaults_to_the_sites_time_zone(
    deploy: Deploy, timing: str, zone: str
) -> None:
    with override_settings(TIME_ZONE="Asia/Tokyo"):
        deploy(DIGEST.replace('"0 3 * * *"', timing))

        assert run_checks() == []
        assert make_worker().declare_schedules()[0].timezone == zone


def test_schedules_from_code_and_commands_default_to_the_sites_time_zone() -> None:
    with override_settings(TIME_ZONE="Asia/Tokyo"):
        get_queue().schedules.save("code", thumbnail.prepare(1), cron="@daily")
        call_command("buquet", "schedule", "add", "command", "--type=job", "--cron=@daily")

        assert [each.timezone for each in get_queue().schedules] == ["Asia/Tokyo"] * 2


# --- deploys

NEW = "@task\ndef send(to, copy=None, urgent=False): return to"
WRAPPED = """
from functools import wraps

def logged(function):
    return wraps(function)(lambda *args, level=0, **kwargs: function(*args, **kwargs))

@task
@logged
def send(to, copy=None): return to
"""


@pytest.mark.parametrize(
    ("old", "told"),
    [
        (None, "No module named 'jobs'"),
        ("", "can't load jobs.send"),
        ("def send(): ...", "not a task"),
        ("@task\ndef send(to, copy): ...", "urgent"),
        ("@task\nasync def send(to, *, urgent): ...", "too many positional"),
        (WRAPPED, "urgent"),
    ],
    ids=["module", "function", "decorator", "keyword", "positional", "wrapped"],
)
def test_a_task_waits_for_a_worker_that_can_run_it(
    deploy: Deploy, buquet_queue: Queue, buquet_clock: FakeClock, old: str | None, told: str
) -> None:
    result = deploy(NEW).send.using(max_retries=0).enqueue("ann", "bob", urgent=True)
    deploy(old or "")
    if old is None:
        del sys.modules["jobs"]

    make_worker().run(burst=True)

    stored = buquet_queue.get(result.id)
    assert (stored.status, stored.attempt) == ("pending", 0)
    assert told in stored.last_error
    deploy(NEW)
    buquet_clock.advance(minutes=5)
    make_worker().drain()
    result.refresh()
    assert (result.return_value, result.attempts, result.errors) == ("ann", 1, [])


def test_a_decorator_may_take_arguments_of_its_own(deploy: Deploy) -> None:
    deploy(WRAPPED).send.enqueue("ann", level=1)

    assert make_worker().drain().done["completed"] == 1


def test_a_renamed_function_runs_its_old_tasks(deploy: Deploy) -> None:
    old = deploy(NEW).send.enqueue("ann")
    jobs = deploy("@tasks.options(aliases=['jobs.send'])\n" + NEW.replace("send", "mail"))

    make_worker().drain()

    assert jobs.mail.get_result(old.id).return_value == "ann"
    with pytest.raises(ConfigurationError, match="have the alias"):
        tasks.options(aliases=["jobs.send"])(add)


# --- settings


def test_plain_functions_belong_to_the_queue_name_default() -> None:
    assert thumbnail.task_type in make_worker(queue_names=["default", "mail"]).task_types
    assert make_worker(queue_names=["mail"]).task_types == ("django:mail",)


def test_immediate_mode_runs_any_queue_name() -> None:
    with override_settings(TASKS={"default": IMMEDIATE}):
        for name in ("default", "never-seen"):
            assert add.using(queue_name=name).enqueue(1, 2).return_value == 3


@pytest.mark.parametrize(
    "broken", [{"BACKEND": "no.Such"}, MEMORY | {"QUEUES": 1}, MEMORY | {"OPTIONS": {"url": "?"}}]
)
def test_a_broken_backend_breaks_only_itself(broken: dict[str, Any]) -> None:
    with override_settings(TASKS={"broken": broken, "default": IMMEDIATE}):
        assert add.enqueue(1, 2).return_value == 3
        assert thumbnail.submit(1).status == "completed"
        with pytest.raises((ImproperlyConfigured, ConfigurationError)):
            get_queue("broken")


@pytest.mark.parametrize("package", PACKAGES)
def test_each_package_gets_its_signals_and_errors(deploy: Deploy, package: str) -> None:
    signals, errors = (import_module(f"{package}.{each}") for each in ("signals", "exceptions"))
    seen: list[str] = []

    def receive(task_result: Any, **_: Any) -> None:
        seen.append(task_result.status)

    for signal in (signals.task_enqueued, signals.task_started, signals.task_finished):
        signal.connect(receive)  # weakly, so until this test ends
    with override_settings(TASKS={"default": IMMEDIATE}):
        send = deploy(f"from {package} import task\n{NEW}").send
        send.enqueue("ann")

        assert seen == ["READY", "RUNNING", "SUCCESSFUL"]
        with pytest.raises(errors.TaskResultDoesNotExist):
            send.get_result("123")
        with pytest.raises(errors.TaskResultMismatch):
            send.get_result(add.enqueue(1, 2).id)
        with pytest.raises(errors.TaskException, match="priority"):
            send.using(priority=101)


# --- commands


def test_commands_find_arguments_by_position_and_by_name(
    deploy: Deploy, buquet_queue: Queue, capsys: pytest.CaptureFixture[str]
) -> None:
    jobs = deploy("@task(takes_context=True)\ndef ship(context, order, boxes=1): ...")
    wanted = {jobs.ship.enqueue(1234).id, jobs.ship.enqueue(boxes=2, order=1234).id}
    jobs.ship.enqueue(12345)
    jobs.ship.enqueue(7, 1234)

    call_command("buquet", "report", "--arg", "order=1234")

    assert capsys.readouterr().out == "jobs.ship\ttasks\t2 pending\n"
    assert {each.id for each in buquet_queue.list(input={"order": 1234})} == wanted


def test_commands_submit_a_function_by_its_path(
    deploy: Deploy, buquet_queue: Queue, tmp_path: Path
) -> None:
    jobs = deploy("@task\ndef double(n): return 2 * n")
    file = tmp_path / "jobs.jsonl"
    file.write_text('{"type": "jobs.double", "input": {"n": 2}}\n{"type": "jobs.other"}')
    named = ("--type", "jobs.double", "--input")

    call_command("buquet", "submit", *named, '{"n": 1}', "--unique", "key")
    jobs.double.using(unique="key").enqueue(n=1)
    call_command("buquet", "submit-many", str(file))
    call_command("buquet", "schedule", "add", "daily", "--cron", "@daily", *named, '{"n": 3}')
    buquet_queue.schedules.trigger("daily")
    make_worker().drain()

    assert sorted(each.output for each in buquet_queue.list("completed")) == [2, 4, 6]
    assert [each.task_type for each in buquet_queue.list("pending")] == ["jobs.other"]


@pytest.mark.parametrize("given", ["null", "[1]", '{"n": 1, "m": 2}'])
def test_a_command_refuses_wrong_arguments(deploy: Deploy, buquet_queue: Queue, given: str) -> None:
    deploy("@task\ndef double(n): ...")

    with pytest.raises(CommandError, match="exit code 2"):
        call_command("buquet", "submit", "--type", "jobs.double", "--input", given)

    assert list(buquet_queue.list()) == []


def test_the_log_names_the_function(
    deploy: Deploy, buquet_queue: Queue, caplog: pytest.LogCaptureFixture
) -> None:
    deploy("@task\ndef größe(): 1 / 0").größe.using(max_retries=0).enqueue()

    with caplog.at_level("INFO", "buquet"):
        make_worker().drain()

    assert caplog.text.count("(jobs.größe) failed") == 2
