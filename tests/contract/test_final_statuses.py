"""Which hooks, log lines, metrics and signals follow each way in which a task can end."""

import ast
import gc
import inspect
import logging
import os
import re
import signal
import sys
import threading
import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

import django
import pytest
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.signals import task_finished
from django.test import override_settings
from prometheus_client import REGISTRY

from buquet import (
    PermanentError,
    Registry,
    RescheduleError,
    RetryPolicy,
    Sweeper,
    TaskStatus,
    Worker,
    WorkerStopping,
    connect,
)
from buquet.contrib.django import get_queue, tasks
from buquet.contrib.django.worker import make_worker
from buquet.core import transitions
from buquet.core.codec import decode_batch
from buquet.core.model import changed
from buquet.errors import (
    CancelledError,
    CannotCancel,
    HandlerOutdated,
    StoreRefused,
    StoreUnavailable,
    StoreUnclear,
)
from buquet.ledger.recovery import recover_dead_worker
from buquet.testing import FakeClock
from buquet.worker.execute import watchdog
from buquet.worker.execute.runner import Runner
from buquet.worker.jobs import released
from tests.support.helpers import World, change_task, wait_until

django.setup()

BACKEND = "buquet.contrib.django.backend.BuquetBackend"
django_task = import_module(BaseTaskBackend.__module__.removesuffix(".backends.base")).task
registry, isolated = Registry(), Registry()
STEPS = []
"""What the handlers do."""


@registry.task
def plain():
    return [step() for step in STEPS]


@django_task
def of_django():
    return [step() for step in STEPS]


@isolated.task(isolate=True)
def plain_killed():
    os.kill(os.getpid(), signal.SIGKILL)


@tasks.options(isolate=True)
@django_task
def of_django_killed():
    os.kill(os.getpid(), signal.SIGKILL)


class Scene:
    """One task, two workers on its queue, and all that is reported of it. Steps are its methods."""

    def __init__(self, queue, is_django, registry, patch):
        self.registry = registry
        self.queue, self.is_django, self.patch = queue, is_django, patch
        self.calls, self.signals, self.options = [], [], {}
        self.over = threading.Event()
        self.worker, _ = self.new_worker(), self.new_worker()

    def new_worker(self):
        make = make_worker if self.is_django else partial(Worker, self.queue, self.registry)
        worker = make(check=False, threads=1)
        for name in ("success", "retry", "failed", "error"):
            getattr(worker, f"on_{name}")(partial(self.note, f"on_{name}"))
        worker.on_expired(self.note_expiry)
        worker.on_cancelled(self.note_cancel)
        return worker

    def note(self, hook, task, *_):
        self.calls.append((task.id, hook))

    def note_expiry(self, task):
        self.note("on_expired", task)

    def note_cancel(self, task):
        self.note("on_cancelled", task)

    def note_signal(self, task_result, **_):
        self.signals.append((task_result.id, sys.exception()))

    def play(self, script):
        """Take steps. In `drain:cancel,throw`, the handler takes those after the colon."""
        for step in script.split():
            name, _, inner = step.partition(":")
            STEPS[:] = [getattr(self, each) for each in inner.split(",") if each]
            if name in OPTIONS:
                self.options |= OPTIONS[name]
            else:
                getattr(self, name)()

    def submit(self, functions=(plain, of_django)):
        function = functions[self.is_django].using(**self.options)
        result = function.enqueue() if self.is_django else function.submit()
        self.task = self.queue.get(result.id)

    def submit_killed(self):
        self.submit((plain_killed, of_django_killed))

    def submit_again(self):
        first = self.task
        self.submit()
        self.task = first

    def parent(self):
        self.options["depends_on"] = [self.queue.submit("parent").id]

    def failing_parent(self):
        self.worker.task("parent")(lambda _: self.give_up())
        self.parent()

    def blocker(self):
        self.options["order_key"] = "key"
        self.blocker_id = self.queue.submit("parent", order_key="key").id

    def blocker_in_same_batch(self):
        self.options["order_key"] = "key"
        self.submit()
        self.blocker_id = self.task.id

    def end_blocker(self):
        """Archive the blocker without settling its batch first, as a worker's result does."""
        ledger = self.queue.ledger
        loaded, facts = ledger.load(self.blocker_id[:-4] + "0000"), ledger.facts()

        def end(task):
            return changed(task, status=TaskStatus.ARCHIVED)

        with self.queue.hooks.running_pending_on_exit():
            ledger.commit(loaded, change_task(loaded.batch, self.blocker_id, facts, end), facts)

    def cancel_parent(self):
        self.queue.cancel(*self.options["depends_on"])

    def expire_parent(self):
        self.queue.mark_expired(*self.options["depends_on"])

    def later(self):
        self.queue.store.clock.advance(minutes=61)

    def lose(self):
        def claim(batch, facts):
            dead = self.queue.ledger.facts("dead")
            lease = {"lease_id": "1", "lease_expires_at": facts.now + timedelta(seconds=30)}
            return change_task(
                batch, self.task.id, dead, lambda task: transitions.claim(task, dead, **lease)
            )

        self.queue.ledger.change(self.task.batch_id, claim)

    def restart(self):
        with self.queue.hooks.running_pending_on_exit():
            recover_dead_worker(
                self.queue.ledger,
                "dead",
                [self.task.batch_id],
                [],
                by="new",
                queue_check=lambda *_: None,
            )

    def drain(self):
        self.worker.drain()

    def run(self):
        self.worker.run(burst=True)

    def sweep(self):
        Sweeper(self.queue).sweep_once()

    def cron(self):
        del self.worker
        gc.collect()
        self.sweep()

    def cancel(self):
        with suppress(CannotCancel, StoreUnavailable, StoreUnclear):
            self.queue.cancel(self.task.id)

    def cancel_many(self):
        self.queue.cancel_many([self.task.id])

    def cancel_by_type(self):
        self.queue.cancel_by_type(self.task.task_type)

    def expire(self):
        self.queue.mark_expired(self.task.id)

    def run_now(self):
        self.queue.run_now(self.task.id)

    def archive(self):
        self.queue.archive(self.task.id)

    def interrupt(self):
        with pytest.raises(KeyboardInterrupt):
            self.drain()

    def slow_claim(self):
        def observe(commit):
            if {revision.event for _, revision in commit.revisions} == {"claimed"}:
                self.later()

        self.queue.ledger.observers.append(observe)

    def no_thread(self):
        """Release the next claim after the handler's steps, as if it had waited for a thread."""

        def release(_runner, claim):
            for step in STEPS:
                step()
            return released(claim)

        self.patch.setattr(Runner, "run", release)

    def refuse(self):
        commit = self.queue.store.commit

        def refuse_results(change):
            is_batch = change.key.startswith("tasks/")
            task = is_batch and decode_batch(change.body, change.key).task(self.task.id)
            if task and task.status == "completed":
                raise StoreRefused("too large")
            return commit(change)

        self.queue.store.commit = refuse_results

    def unclear(self):
        """Store the next commit, but lose its response and fail the read that would tell."""

        def commit(change):
            self.queue.store.commit(change)
            self._once("get", lambda *_, **__: _raise(StoreUnavailable("down")))
            raise StoreUnclear("no response")

        self._once("commit", commit)

    def _once(self, method, instead):
        def call(*args, **kwargs):
            delattr(self.queue.store, method)
            return instead(*args, **kwargs)

        setattr(self.queue.store, method, call)

    def throw(self):
        raise ValueError("no")

    def give_up(self):
        raise PermanentError("no")

    def give_in(self):
        raise CancelledError(self.task.id)

    def give_way(self):
        raise WorkerStopping

    def postpone(self):
        raise RescheduleError(timedelta(minutes=5))

    def postpone_for_ever(self):
        raise RescheduleError(1e12)

    def outdated(self):
        raise HandlerOutdated("It has a new argument.")

    def ctrl_c(self):
        raise KeyboardInterrupt

    def not_json(self):
        return object()

    def spin(self):
        wait_until(self.over.is_set)

    def hang(self):
        self.patch.setattr(watchdog, "GRACE_BEFORE_ABANDON_SECONDS", 0.05)
        self.patch.setattr(watchdog, "REPLACE_THREAD_RETRY_SECONDS", 0.05)
        self.over.wait(30)


def _raise(error):
    raise error


OPTIONS = {
    "last": {"max_retries": 0},
    "ttl": {"ttl_seconds": 60},
    "short_ttl": {"ttl_seconds": 1},
    "long_ttl": {"ttl_seconds": 62 * 60},
    "backoff": {"retry_policy": RetryPolicy(300)},
    "timeout": {"timeout_seconds": 0.2},
    "no_reschedules": {"max_reschedules": 0},
    "unique": {"unique": "key"},
    "anyway": {"on_dependency_failure": "run"},
}


class End(NamedTuple):
    """A way to end, its reports, and the scripts that lead to it, with their transitions."""

    status: str
    how: str
    hooks: str
    lines: list[str]
    has_signal: bool
    scripts: dict[str, str]


TABLE = [
    End(
        "completed",
        "the handler returned",
        "on_success",
        ["INFO"],
        True,
        {
            "submit drain": "complete",
            "submit run": "complete",
            "submit drain:cancel": "complete",
            "submit drain:unclear": "complete",
        },
    ),
    End(
        "failed",
        "an exception, a timeout, an invalid output or a killed child process",
        "on_error on_failed",
        ["ERROR", "INFO"],
        True,
        {
            "submit drain:give_up": "fail",
            "submit drain:not_json": "fail",
            "last submit run:throw": "retry",
            "last submit drain:unclear,throw": "retry",
            "last timeout submit run:spin": "retry",
            "last timeout submit run:hang": "retry",
            "last submit_killed run": "retry",
            "last submit interrupt:ctrl_c": "cut_off",
        },
    ),
    End(
        "failed",
        "the store refused the result",
        "on_error on_failed",
        ["ERROR", "INFO"],
        True,
        {
            "last submit drain:refuse": "retry",
        },
    ),
    End(
        "failed",
        "too many reschedules, or an hour without newer code",
        "on_failed",
        ["ERROR", "INFO"],
        True,
        {
            "no_reschedules submit drain:postpone": "reschedule",
            "submit drain:postpone_for_ever": "reschedule",
            "submit run:outdated later | run:outdated": "defer",
        },
    ),
    End(
        "failed",
        "its worker was lost",
        "on_failed",
        ["ERROR"],
        True,
        {
            "last submit lose later drain": "settle recover",
            "last submit lose restart": "recover_from",
            "last submit lose later cron": "settle recover",
            "last submit lose later cancel": "settle recover",
            "last submit lose later unclear cron": "settle recover",
            "last unique submit lose later submit_again": "settle recover",
            "last submit drain:later,sweep": "settle recover",  # these results are dropped
            "last submit drain:later,sweep,give_up": "settle recover",
        },
    ),
    End(
        "expired",
        "it never ran",
        "on_expired",
        ["INFO"],
        False,
        {
            "ttl submit later drain": "settle",
            "ttl submit later cron": "settle",
            "ttl submit later cancel": "settle",
            "ttl submit slow_claim drain": "expire_unstarted expire",
            "submit expire": "mark_expired",
            "parent submit expire_parent": "cascade",
            "parent anyway ttl submit later cancel_parent": "unblock",
            "blocker ttl submit later cron": "settle",
            "blocker ttl submit later end_blocker": "begin_turn",
            "blocker_in_same_batch ttl submit later end_blocker": "change_tasks",
        },
    ),
    End(
        "expired",
        "an attempt failed, too late for a retry",
        "on_error on_expired",
        ["ERROR", "INFO"],
        True,
        {
            "ttl backoff submit drain:throw": "retry",
            "ttl backoff submit drain:unclear,throw": "retry",
            "ttl backoff timeout submit run:spin": "retry",
            "ttl backoff submit_killed run": "retry",
            "ttl submit interrupt:later,ctrl_c": "cut_off",
        },
    ),
    End(
        "expired",
        "its worker was lost, or its retry did not start in time",
        "on_expired",
        ["ERROR"],
        True,
        {
            "ttl submit drain:throw | later sweep": "settle",
            "ttl submit drain:throw | later run": "settle",
            "ttl submit drain:throw | later cancel": "settle",
            "long_ttl submit drain:throw later | slow_claim drain": "expire_unstarted",
            "long_ttl submit drain:postpone later drain:throw | later sweep": "settle",
            "ttl backoff submit lose restart": "recover_from",
            "ttl submit lose later restart": "recover_from",
            "ttl submit lose later sweep": "settle recover",
            "ttl submit drain:later,sweep,throw": "settle recover",
            "long_ttl backoff submit lose later sweep": "settle recover",
            "long_ttl submit lose later sweep | later sweep": "settle",
        },
    ),
    End(
        "expired",
        "in any other way after it ran",
        "on_expired",
        ["INFO"],
        True,
        {
            "ttl submit drain:postpone": "reschedule",
            "long_ttl submit drain:throw later | drain:postpone": "reschedule",
            "long_ttl submit drain:throw run_now drain:postpone | later later sweep": "settle",
            "submit drain:throw | expire": "mark_expired",
        },
    ),
    End(
        "expired",
        "its only attempt was released or needed newer code",
        "on_expired",
        ["INFO"],
        False,
        {
            "ttl submit drain:later,give_way": "release",
            "ttl submit no_thread drain:later": "release_unstarted release",
            "short_ttl submit run:outdated": "defer",
        },
    ),
    End(
        "cancelled",
        "it never ran",
        "on_cancelled",
        ["INFO"],
        False,
        {
            "submit cancel cancel": "cancel",
            "submit cancel_many cancel_many": "cancel",
            "submit cancel_by_type": "cancel",
            "submit no_thread drain:cancel": "release_unstarted release",
            "submit unclear cancel cancel": "cancel",
            "parent submit cancel_parent": "cascade",
            "failing_parent submit drain": "cascade",
            "failing_parent submit run": "cascade",
        },
    ),
    End(
        "cancelled",
        "the handler accepted the request, or rescheduled",
        "on_cancelled",
        ["INFO"],
        True,
        {
            "submit drain:cancel,give_in": "accept_cancel",
            "submit run:cancel,give_in": "accept_cancel",
            "submit drain:cancel,postpone": "reschedule",
        },
    ),
    End(
        "cancelled",
        "an attempt failed after the request",
        "on_error on_cancelled",
        ["WARNING", "INFO"],
        True,
        {
            "submit drain:cancel,throw": "retry",
            "submit interrupt:cancel,ctrl_c": "cut_off",
        },
    ),
    End(
        "cancelled",
        "between attempts, or its worker was lost",
        "on_cancelled",
        ["INFO"],
        True,
        {
            "submit drain:throw | cancel": "cancel",
            "submit lose cancel restart": "recover_from",
            "submit lose cancel later sweep": "settle recover",
        },
    ),
    End(
        "cancelled",
        "its only attempt was released or needed newer code",
        "on_cancelled",
        ["INFO"],
        False,
        {
            "submit drain:cancel,give_way": "release",
            "submit run:cancel,outdated": "defer",
        },
    ),
    End(
        "archived",
        "by an operator",
        "",
        [],
        False,
        {
            "submit drain | archive": "archive",
            "submit drain:give_up | archive": "archive",
        },
    ),
]

ATTACHED = {
    "throw": ValueError,
    "give_up": PermanentError,
    "refuse": StoreRefused,
    "postpone": RescheduleError,
    "outdated": HandlerOutdated,
}
"""The exception in the log, by the handler's last step."""


@pytest.fixture(params=[False, True], ids=["plain", "django"])
def scene(request, script, monkeypatch, tmp_path):
    options = {"url": "memory:"}
    site = {"default": {"BACKEND": BACKEND, "OPTIONS": options}}
    if "killed" in script:  # a child process must find the store
        options["url"] = f"sqlite:///{tmp_path}/queue.db"
        (tmp_path / "child_settings.py").write_text(f"TASKS = {site!r}")
        monkeypatch.syspath_prepend(tmp_path)
        monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "child_settings")
    elif "timeout" not in script:
        options["clock"] = FakeClock()
    with (
        override_settings(TASKS=site),
        get_queue() if request.param else connect(**options) as queue,
    ):
        chosen = isolated if "killed" in script else registry
        chosen.bind(queue)
        scene = Scene(queue, request.param, chosen, monkeypatch)
        task_finished.connect(scene.note_signal)
        yield scene
        scene.over.set()
        task_finished.disconnect(scene.note_signal)


def counts():
    return Counter(
        {
            (status, labels["task_type"]): value
            for status in ("completed", "failed", "expired", "cancelled")
            for metric in REGISTRY.restricted_registry([f"buquet_tasks_{status}_total"]).collect()
            for _, labels, value, *_ in metric.samples
            if labels["task_type"] != "parent"
        }
    )


LONG = {
    "ttl backoff submit_killed run",
    "last submit_killed run",
    "last submit lose later unclear cron",
    "ttl submit later cron",
}
"""Scripts that start a process or collect all garbage, in rows that have quicker scripts."""


@pytest.mark.parametrize(
    ("end", "script"),
    [
        pytest.param(end, each, id=each, marks=pytest.mark.long if each in LONG else ())
        for end in TABLE
        for each in end.scripts
    ],
)
@pytest.mark.usefixtures("_no_garbage_collection")
def test_each_task_outcome_is_reported_once(scene, end, script, caplog):
    caplog.set_level(logging.INFO, "buquet")
    setup, _, steps = script.rpartition("|")
    scene.play(setup)
    for each in (scene.calls, scene.signals, caplog):
        each.clear()
    before, callers, revision = counts(), set(), transitions.Revision

    def noting_callers(version, status, *rest):
        if status == end.status:
            callers.update(
                frame.f_code.co_name
                for frame, _ in traceback.walk_stack(inspect.currentframe())
                if frame.f_globals is vars(transitions)
            )
        return revision(version, status, *rest)

    scene.patch.setattr(transitions, "Revision", noting_callers)

    scene.play(steps)

    task = scene.queue.get(scene.task.id)
    assert task.status == end.status
    if "timeout" in script:
        assert (task.error_type, task.error_message) == (
            "TimeoutError",
            "it ran for longer than 0.2 seconds.",
        )
    assert callers >= set(end.scripts[script].split())
    assert [hook for task_id, hook in scene.calls if task_id == task.id] == end.hooks.split()
    assert [each for each, _ in scene.signals] == [task.id] * (end.has_signal and scene.is_django)
    assert counts() - before == (
        {} if end.status == "archived" else {(end.status, task.task_type): 1}
    )
    records = [
        each
        for each in caplog.records
        if each.name.startswith("buquet")
        and (getattr(each, "task_id", None) == task.id or each.levelname == "ERROR")
        and getattr(each, "task_type", None) != "parent"
    ]
    assert [each.levelname for each in records] == end.lines
    assert ("will be dropped" in caplog.text) == (":later,sweep" in script)
    if len(records) > 1 and (kind := ATTACHED.get(re.split("[:,]", script)[-1])):
        assert records[0].exc_info[0] is kind
        if scene.is_django and "on_error" in end.hooks:
            assert type(scene.signals[0][1]) is kind


def test_the_table_has_a_script_for_each_way_to_end():
    module = ast.parse(inspect.getsource(transitions))
    functions = {each.name: each for each in module.body if isinstance(each, ast.FunctionDef)}
    del functions["write_note"]  # a note is never unfinished, so it doesn't end
    del functions["refuse"]  # nor is the task of a refused call

    def ends(name):
        for call in ast.walk(functions[name]):
            callee = ast.unparse(call.func) if isinstance(call, ast.Call) else None
            if callee == "_with_revision":
                given = call.args[3:4] + [
                    each.value for each in call.keywords if each.arg == "status"
                ]
                status = ast.unparse(given[0]) if given else "None"
                if status not in ("None", "TaskStatus.PENDING", "TaskStatus.RUNNING"):
                    yield ast.literal_eval(call.args[2])
            elif callee in functions and callee != "change_tasks":  # that one ends another task
                yield from ends(callee)

    ways = Counter((name, end) for name in functions if name[0] != "_" for end in ends(name))
    tried = Counter(
        (name, end.status)
        for end in TABLE
        for names in end.scripts.values()
        for name in names.split()
    )

    assert ways.keys() == tried.keys()
    assert not ways - tried
    assert ways.total() == 43, "Add a script for the new way to end, and count it here."


def test_the_table_and_the_rules_of_the_manual_cover_each_end():
    manual = (Path(__file__).parents[2] / "docs/hooks.md").read_text()
    section = manual.partition("### Hooks and log levels by final status")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| `(\w+)` \| `(\w+)` \| (.+) \|$", section, re.MULTILINE)
    shown = {status: (hook.split(), level) for status, hook, level in rows}
    *ends, archived = TABLE

    assert shown.keys() == {end.status for end in ends}
    assert (archived.hooks, archived.lines, archived.has_signal) == ("", [], False)
    for end in ends:
        hooks, level = shown[end.status]
        has_failed = bool(re.search("an exception|store refused|an attempt failed", end.how))
        level, _, level_after_failure = level.removesuffix(" after a failure").partition(", or ")
        if level_after_failure and (has_failed or "worker was lost" in end.how):
            level = level_after_failure
        warning = ["WARNING"] if has_failed and level != "ERROR" else []
        levels = [each.split()[0] for each in end.lines]

        assert end.hooks.split() == ["on_error"] * has_failed + hooks
        assert levels == [*warning, level] or (level, levels) == ("ERROR", ["ERROR", "INFO"])
        assert end.has_signal == (not re.search("never ran|only attempt", end.how))


@pytest.mark.parametrize("script", ["last submit lose"])
def test_the_sweeper_of_a_busy_worker_reports_a_lost_task_without_info_logs(scene, script, caplog):
    caplog.set_level(logging.ERROR, "buquet")
    scene.play(script)
    other, busy, wrong = Worker(scene.queue, check=False, threads=1), threading.Event(), []
    other.on_failed(wrong.append)
    other.task("other")(lambda _: busy.set() or scene.over.wait(30))
    scene.queue.submit("other", timeout_seconds=86400)

    def has_failed():
        scene.queue.store.clock.advance(5)
        return scene.queue.get(scene.task.id).status == "failed"

    with ThreadPoolExecutor() as pool:
        run = pool.submit(other.run)
        try:
            wait_until(busy.is_set)
            wait_until(has_failed)
            scene.over.set()
            wait_until(lambda: scene.calls)
        finally:
            scene.over.set()
            other.stop()
        run.result()

    assert (scene.calls, wrong) == ([(scene.task.id, "on_failed")], [])
    assert caplog.text.count("failed permanently: worker lost: dead") == 1


def test_a_log_handler_runs_after_the_write(caplog):
    caplog.set_level(logging.INFO, "buquet")
    queue, order = World().queue(), []
    task = queue.submit("ok")
    queue.ledger.observers.append(lambda _: order.append(len(caplog.records)))

    queue.mark_expired(task.id)

    assert (order, len(caplog.records)) == ([0], 1)


@pytest.mark.parametrize("how", ["cancel here", "cancel elsewhere", "pause"])
def test_prefetched_task_does_not_start_after_known_cancel_or_pause(how):
    world, started = World(), []
    worker = world.worker(threads=1)
    worker.on_start(started.append)
    worker._registry.usage.note_duration("job", 0.0001)
    ids = [task.id for task in world.queue().submit_many([("job", n) for n in range(50)])]

    @worker.task("job")
    def job(input):
        world.runs.append(len(worker.running))
        if how == "pause":
            world.queue(seed=2).pause("job")
            worker._run.heartbeat.beat()
        elif how == "cancel here":
            worker.queue.cancel_many(ids)
        else:
            world.queue(seed=2).cancel_many(ids)
            worker._run.claims.refresh()

    worker.run(burst=True)

    assert (world.runs, len(started)) == ([50], 1)
    rest = {(task.status, task.attempt) for task in map(worker.queue.get, ids[1:])}
    assert rest == {("pending" if how == "pause" else "cancelled", 0)}


def test_a_reschedule_takes_timedeltas():
    worker, delay, more = World().worker(), timedelta(minutes=5), timedelta(hours=1)
    worker.task("job")(lambda _: _raise(RescheduleError(delay, more)))
    old = worker.queue.submit("job", ttl_seconds=60)

    worker.drain()

    new = worker.queue.get(old.id)
    assert (new.available_at, new.expires_at) == (new.updated_at + delay, old.expires_at + more)
