"""The Lambda example against moto, with a stand-in for notifications, timers and Lambda itself."""

import importlib
import json
import logging
import random
import subprocess
import sys
import threading
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from email.utils import format_datetime
from functools import partial
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import boto3
import pytest
import yaml
from moto.s3.models import S3Backend
from moto.server import create_backend_app

from buquet import RetryPolicy, StoreUnavailable, connect
from buquet.testing import FakeClock
from tests.docs.reading import ROOT, blocks
from tests.support.s3_servers import new_prefix, serve_moto

EXAMPLE = ROOT / "examples" / "lambda"
RESOURCES = yaml.load((EXAMPLE / "template.yaml").read_text(), yaml.BaseLoader)["Resources"]
FUNCTION = RESOURCES["Worker"]["Properties"]
NOTIFYING = [
    each["Filter"]["S3Key"]["Rules"][0]["Value"].removeprefix("queue/")
    for each in RESOURCES["Bucket"]["Properties"]["NotificationConfiguration"][
        "LambdaConfigurations"
    ]
]
HOUR = 3600


class Cloud:
    """Calls the function for each notification and timer, and for some of them again later.

    Time passes between calls, and nothing of the function runs meanwhile.
    """

    def __init__(self, clock, prefix, functions, machine, stack):
        self.clock, self.prefix, self.machine, self.stack = clock, prefix, machine, stack
        self.chance, self.calls, self.errors = random.Random(1), 0, 0
        self.events, self.timers, self.idle = [], set(), []
        self.declare = lambda tasks: None
        self.functions = functions
        self.queue = stack.enter_context(connect(clock=clock, doorbell=False))

    def note_write(self, key):
        if key.startswith(tuple(f"{self.prefix}/{each}" for each in NOTIFYING)):
            self.deliver(self.clock.monotonic() + self.chance.uniform(0.1, 1))

    def deliver(self, at):
        self.events += [at, at + 2] if self.chance.random() < 0.3 else [at]

    def cold_start(self):
        with patch("buquet.connect", partial(connect, clock=self.clock)):
            handler = importlib.import_module(FUNCTION["Handler"].split(".")[0])
        del sys.modules["handler"], sys.modules["tasks"]
        self.stack.enter_context(handler.queue)
        self.stack.callback(handler.timers.close)
        self.declare(handler.tasks)
        return handler

    def call(self):
        handler = self.idle.pop() if self.idle else self.cold_start()
        left, before = int(FUNCTION["Timeout"]) * 1000, set(threading.enumerate())
        self.calls += 1
        try:
            handler.handle({}, SimpleNamespace(get_remaining_time_in_millis=lambda: left))
        except StoreUnavailable:
            self.errors += 1
        for thread in set(threading.enumerate()) - before:  # Lambda would freeze it
            thread.join(30 if thread.name.startswith("buquet") else 0)
            assert not (thread.name.startswith("buquet") and thread.is_alive())
        self.idle.append(handler)
        for each in self.functions.list_executions(stateMachineArn=self.machine)["executions"]:
            if (arn := each["executionArn"]) not in self.timers:
                self.timers.add(arn)
                at = json.loads(self.functions.describe_execution(executionArn=arn)["input"])["at"]
                self.deliver(datetime.fromisoformat(at).timestamp())

    def run(self, seconds):
        """Let time pass, and return how many calls it took."""
        end, before = self.clock.monotonic() + seconds, self.calls
        while (at := min(self.events, default=end)) < end:
            self.events.remove(at)
            self.clock.advance(max(at - self.clock.monotonic(), 0))
            self.call()
            assert self.calls < before + 100, "the calls don't end"
        self.clock.advance(max(end - self.clock.monotonic(), 0))
        return self.calls - before


@pytest.fixture
def cloud(moto, monkeypatch):
    clock, prefix = FakeClock(datetime.now(UTC)), new_prefix()
    date = lambda *_: format_datetime(clock.now(), usegmt=True)  # noqa: E731
    monkeypatch.setattr(BaseHTTPRequestHandler, "date_time_string", date)
    monkeypatch.setattr("moto.s3.models.utcnow", lambda: clock.now().replace(tzinfo=None))
    monkeypatch.syspath_prepend(EXAMPLE)
    put = S3Backend.put_object

    def put_and_notify(backend, bucket, key, *arguments, **options):
        stored = put(backend, bucket, key, *arguments, **options)
        made.note_write(key)
        return stored

    with ExitStack() as stack:
        stack.callback(logging.getLogger("buquet").setLevel, logging.getLogger("buquet").level)
        endpoint = stack.enter_context(serve_moto(create_backend_app("stepfunctions")))
        variables = {
            "AWS_ENDPOINT_URL": endpoint,
            "BUQUET_URL": moto.url(prefix),
        }
        stack.enter_context(patch.dict("os.environ", moto.env | variables))
        monkeypatch.setattr(boto3, "DEFAULT_SESSION", None)
        functions = stack.enter_context(closing(boto3.client("stepfunctions")))
        machine = functions.create_state_machine(
            name=prefix, definition="{}", roleArn="arn:aws:iam::123456789012:role/timer"
        )["stateMachineArn"]
        monkeypatch.setenv("TIMER_ARN", machine)
        made = Cloud(clock, prefix, functions, machine, stack)
        monkeypatch.setattr(S3Backend, "put_object", put_and_notify)
        yield made


def test_tasks_start_within_seconds_and_idle_hour_has_no_invocations(cloud, capsys):
    starts = {}

    def declare(tasks):
        @tasks.task("job", retry_policy=RetryPolicy(initial_seconds=200))
        def job(context, fails=0):
            late = context.now() - context.task.available_at
            starts.setdefault(context.task.id, []).append(late.total_seconds())
            if context.attempt <= fails:
                raise ValueError

    cloud.declare, queue = declare, cloud.queue
    queue.pause("send_email")
    late = queue.submit("send_email", {"to": "ann"}, ttl=500)
    paused = queue.submit("send_email", {"to": "bob"})
    retried = queue.submit("job", {"fails": 2})
    single = [queue.submit("job", {}), queue.submit("job", {}, delay=1000)]
    single.append(queue.submit("job", {}, depends_on=[retried.id]))
    cloud.run(HOUR / 2)

    assert [len(starts[each.id]) for each in (retried, *single)] == [3, 1, 1, 1]
    assert 0 <= (queue.get(late.id).ended_at - late.expires_at).total_seconds() < 3
    assert capsys.readouterr().out == "send_email was not started in time: paused\n"

    queue.resume()
    cloud.run(3)
    assert queue.get(paused.id).result() == "sent to bob"

    cloud.run(HOUR)  # the timer for its deadline may be left
    assert cloud.run(HOUR) == 0

    queue.schedules.save("report", "job", {}, every=2 * HOUR, catch_up="none")
    cloud.run(60)
    before = len(starts)
    assert cloud.run(HOUR) == 0
    cloud.run(3 * HOUR)
    assert len(starts) == before + 2
    assert all(0 <= seconds < 3 for each in starts.values() for seconds in each), starts


def test_a_slow_burst_does_not_put_off_the_timer_of_another(cloud):
    def overtake(**_):
        handler.timers.meta.events.unregister("before-call", overtake)
        tasks.append(cloud.queue.submit("send_email", {"to": "bob"}, delay=100))
        cloud.run(5)  # in a second instance of the function

    tasks = [cloud.queue.submit("send_email", {"to": "ann"}, delay=1000)]
    cloud.idle = [handler := cloud.cold_start()]
    handler.timers.meta.events.register("before-call", overtake)

    cloud.run(HOUR)

    assert len(cloud.idle) == 2
    for each in tasks:
        assert 0 <= (cloud.queue.get(each.id).started_at - each.available_at).total_seconds() < 3


def test_calls_that_the_store_fails_share_one_timer(cloud):
    def refuse(*_, **__):
        raise StoreUnavailable("The store is down.")

    cloud.clock.advance(300 - cloud.clock.monotonic() % 300)
    tasks = [cloud.queue.submit("send_email", {"to": "ann"}) for _ in range(3)]
    cloud.idle = [handler := cloud.cold_start()]
    with patch.object(handler.worker, "run", refuse):
        cloud.run(10)
    assert (cloud.errors >= 3, len(cloud.timers)) == (True, 1)

    cloud.run(300)

    assert {cloud.queue.get(each.id).status for each in tasks} == {"completed"}


def test_lambda_function_has_worker_permissions():
    manual = json.loads(blocks(ROOT / "docs" / "s3.md", "json")[0])["Statement"]
    *ours, timer = RESOURCES["WorkerPolicy"]["Properties"]["PolicyDocument"]["Statement"]

    assert [each["Action"] for each in ours] == [each["Action"] for each in manual]
    assert timer["Resource"] == FUNCTION["Environment"]["Variables"]["TIMER_ARN"]


def test_cfn_lint_passes_the_template():
    command = [Path(sys.executable).with_name("cfn-lint"), EXAMPLE / "template.yaml"]

    done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert (done.returncode, done.stdout.strip()) == (0, "")
