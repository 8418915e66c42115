"""Real processes of earlier releases beside new ones: they skip or refuse what is new to them."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

import pytest

from buquet import DamagedObject, Limit, Queue, RetryPolicy, Sweeper, Worker, connect
from buquet.core import keys
from buquet.store import walk
from buquet.store.sqlite import SqliteStore
from buquet.testing import FakeClock
from tests.released.code import ROOT, released_package
from tests.support.helpers import World
from tests.support.marks import heavy
from tests.support.processes import await_true, worker_process

LARGE = "x" * 70_000

APP = """
import os, time
from datetime import timedelta
from buquet import Worker, connect

queue = connect()
second = timedelta(seconds=1)
worker = Worker(queue, threads=2, poll_max=second, sweep_interval=second)

@worker.task("echo")
def echo(input, context):
    time.sleep(0.1)
    if input["fails_once"] and context.attempt == 1:
        raise ValueError("again")
    return {"input": input, "by": os.environ["WHO"]}

def submit():
    for n in range(24):
        input = {"n": n, "fails_once": n % 3 == 0, "pad": "x" * 70_000 * (n % 5 == 0)}
        options = [{}, {"delay": second}, {"priority": 3}, {"unique": os.environ["WHO"] + str(n)}]
        print(queue.submit("echo", input, **options[n % 4]).id)
    for task in queue.submit_many([("echo", {"n": n, "fails_once": n < 5}) for n in range(20)]):
        print(task.id)
"""


@pytest.fixture
def versions(tmp_path):
    """The environments of an old and a new process."""
    (tmp_path / "app.py").write_text(APP)
    packages = {"old": released_package("d3d177b"), "new": ROOT}
    shared = os.environ | {"BUQUET_URL": f"sqlite:///{tmp_path}/queue.db"}
    return [shared | {"PYTHONPATH": str(path), "WHO": who} for who, path in packages.items()]


@pytest.fixture
def python(tmp_path):
    def run(environment, *arguments):
        options = {"capture_output": True, "text": True, "timeout": 90, "cwd": tmp_path}
        return subprocess.run([sys.executable, *arguments], env=environment, check=False, **options)

    return run


@pytest.mark.parametrize("on", ["sqlite", heavy("seaweed")])
def test_a_mixed_fleet_runs_each_task_once(versions, python, tmp_path, request, on):
    (old, new), options = versions, {}
    if on == "seaweed":
        server = request.getfixturevalue(on)
        place = {"BUQUET_URL": server.url(), "BUQUET_ENDPOINT_URL": server.endpoint}
        options = {"endpoint_url": server.endpoint}
        old |= place
        new |= place

    with ExitStack() as stack:
        queue = stack.enter_context(connect(new["BUQUET_URL"], **options))
        for each in (old, old, new):
            stack.enter_context(worker_process(each, "app:worker", folder=tmp_path))
        await_true(lambda: len(queue.workers()) == 3, 60)
        ids = [python(each, "-c", "import app; app.submit()").stdout.split() for each in versions]
        python(old, "-m", "buquet", "sweep", "--full")
        of_old, of_new = (queue.wait(each, timeout=90) for each in ids)
        doctor = python(new, "-m", "buquet", "doctor", "--json").stdout

    assert len(of_old) == len(of_new) == 44
    for task in (*of_old, *of_new):
        assert task.result()["input"] == task.input
        assert task.attempt == 1 + task.input["fails_once"]
    assert {task.output["by"] for task in of_old} == {"old", "new"}
    assert {task.output["by"] for task in of_new} == {"new"}
    assert "2 on 0.1.0" in doctor
    read = f"import app, json; print(json.dumps([app.queue.get(id).output for id in {ids[0]}]))"
    assert json.loads(python(old, "-c", read).stdout) == [task.output for task in of_old]


def test_old_housekeeping_changes_nothing_of_format_3(versions, python, tmp_path):
    store = SqliteStore(tmp_path / "queue.db", clock=FakeClock(datetime.now(UTC) - timedelta(9)))

    def contents():
        prefixes = ("ready/", "tasks/", "ended/", "payloads/")
        return {each.key: store.get(each.key) for name in prefixes for each in walk(store, name)}

    with Queue(store) as queue:
        worker = Worker(queue)
        worker.task("echo")(lambda input: input or 1 / 0)
        done = queue.submit("echo", LARGE)
        queue.submit("echo", max_retries=0)
        queue.submit("echo")
        worker.drain()
        queue.submit("echo", LARGE)
        queue.submit("echo", LARGE, unique="key", ttl_seconds=1)
        before = contents()

        script = f"""
from app import *
from buquet import Sweeper
worker.drain()
Sweeper(queue).sweep_once(full=True)
queue.prune(older_than=timedelta(days=1))
print(list(queue.list("failed")), list(queue.list()))
queue.get("{done.id}")
"""
        ran = python(versions[0], "-c", script)

        assert contents() == before
    assert ran.stdout == "[] []\n"
    assert "needs buquet 0.2" in ran.stderr.splitlines()[-1]


def test_a_worker_of_0_6_runs_the_tasks_of_tenants_by_age_and_keeps_their_labels(versions, python):
    _, new = versions
    old = new | {"PYTHONPATH": str(released_package("390e16cd"))}
    script = """
from buquet import RetryPolicy, Worker, connect
worker = Worker(connect(), threads=1)
@worker.task("sync")
def sync(input):
    print(input["customer"])
    return 1 / input["customer"]
worker.run(burst=True)
"""
    with connect(new["BUQUET_URL"]) as queue:
        Worker(queue).task("sync", fair="customer")(str)
        for customer in (1, 1, 1, 2, 0):
            queue.submit("sync", {"customer": customer}, retry_policy=RetryPolicy(3600))
        entries = [keys.parse_entry(each.key) for each in queue.store.list(keys.READY)]
        last_entry = max(filter(None, entries), key=lambda entry: entry.position)

        assert python(old, "-c", script).stdout.split() == ["1", "1", "1", "2", "0"]

        entries = [keys.parse_entry(each.key) for each in queue.store.list(keys.READY)]
        [retry_entry] = filter(None, entries)
    assert retry_entry.key != last_entry.key
    assert retry_entry.tenant == last_entry.tenant != ""


def test_a_batch_that_requires_an_unknown_feature_is_left_alone():
    world = World()
    task = world.queue().submit("ok", ttl_seconds=5)
    key = world.place_of(task)
    body = world.store.get(key).body.replace(b'"requires":[', b'"requires":["time-travel",')
    world.store.put(key, body)

    world.worker().drain()
    world.clock.advance(days=2)
    world.sweeper().sweep_once(full=True)

    assert world.runs == []
    assert world.store.get(key).body == body
    with pytest.raises(DamagedObject, match=r"newer version.*time-travel"):
        world.queue().get(task.id)


def test_optional_fields_of_a_key_do_not_keep_a_task_from_running():
    world = World()
    task = world.queue().submit("ok")
    key = world.place_of(task)
    body = world.store.get(key).body.replace(b'"requires"', b'"labels":",f=a_b","requires"')
    world.store.delete([key])
    world.store.put(f"{key},f=a_b", body)

    world.worker().drain()

    assert world.runs == [task.id]
    assert world.ready() == []


@pytest.mark.parametrize("unique", [None, "new", "old"])
def test_an_old_worker_never_starts_a_task_that_waits_or_is_limited(versions, python, unique):
    old, new = versions
    given = {"fails_once": False}
    setup = f"""
from app import *
for key in ("old", "old too"):
    queue.cancel(queue.submit("echo", {given}, unique=key).id)
print(queue.submit("echo", {given}).id)
"""
    first = python(old, "-c", setup).stdout.strip()
    with connect(new["BUQUET_URL"]) as queue:
        waiting = queue.submit("echo", given, unique=unique, depends_on=first)
        worker = Worker(queue)
        worker.task("echo", limit=Limit("one", concurrency=1))(lambda input: "new")
        limited = queue.submit("echo", given, unique=unique and f"{unique} too")

        python(old, "-m", "buquet", "sweep", "--full")
        python(old, "-c", "import app; app.worker.drain()")

        assert queue.get(first).result()["by"] == "old"
        assert [queue.get(each.id).attempt for each in (waiting, limited)] == [0, 0]
        Sweeper(queue).sweep_once(full=True)
        worker.drain()
        assert [queue.get(each.id).result() for each in (waiting, limited)] == ["new", "new"]


LIMITED_APP = """
import os, time
from datetime import timedelta
from buquet import Limit, Worker, connect

queue = connect()
worker = Worker(queue, threads=2, poll_max=timedelta(seconds=1), lease=timedelta(seconds=6))

def work(input):
    begun = time.time()
    time.sleep(0.1)
    return {"begun": begun, "ended": time.time(), "by": os.environ["WHO"]}

worker.task("plain")(work)
worker.task("slots", limit=Limit("slots", concurrency=3))(work)
worker.task("keyed", limit=Limit("keyed", concurrency=1, per="key"))(work)
worker.task("rated", limit=Limit("rated", rate="15/m", per="key"))(work)

def submit():
    tasks = [queue.submit("rated", {"key": n}) for n in range(8)]
    for name in ("slots", "keyed"):
        tasks += [queue.submit(name, {"key": n // 5}) for n in range(15)]
        tasks += queue.submit_many([(name, {"key": n % 3}) for n in range(15)])
    tasks.append(queue.submit("plain", {"key": 0}, depends_on=[task.id for task in tasks]))
    print(*(task.id for task in tasks))
"""


@pytest.mark.parametrize("on", ["sqlite", heavy("seaweed")])
def test_workers_of_0_2_and_new_ones_share_limits(python, tmp_path, request, on):
    (tmp_path / "app.py").write_text(LIMITED_APP)
    place, options = {"BUQUET_URL": f"sqlite:///{tmp_path}/queue.db"}, {}
    if on == "seaweed":
        server = request.getfixturevalue(on)
        place = {"BUQUET_URL": server.url(), "BUQUET_ENDPOINT_URL": server.endpoint}
        options = {"endpoint_url": server.endpoint}
    packages = {"old": released_package("0c7f0d2"), "new": ROOT}
    both = [
        os.environ | place | {"PYTHONPATH": str(at), "WHO": who} for who, at in packages.items()
    ]

    with ExitStack() as stack:
        queue = stack.enter_context(connect(place["BUQUET_URL"], **options))
        queue.pause()
        ids = [python(each, "-c", "import app; app.submit()").stdout for each in both]
        for each in 2 * both:
            stack.enter_context(worker_process(each, "app:worker", folder=tmp_path))
        await_true(lambda: len(queue.workers()) == 4, 60)
        queue.resume()
        tasks = queue.wait("".join(ids).split(), timeout=90)

    def runs(name, key=None):
        return [t.result() for t in tasks if t.task_type == name and key in (None, t.input["key"])]

    def most_at_once(some):
        return max(sum(b["begun"] <= a["begun"] < b["ended"] for b in some) for a in some)

    assert [(task.status, task.attempt) for task in tasks] == [("completed", 1)] * 138
    assert {each["by"] for each in runs("slots") + runs("keyed")} == {"old", "new"}
    assert most_at_once(runs("slots")) <= 3
    assert [most_at_once(runs("keyed", key)) for key in range(3)] == [1, 1, 1]
    for first, second in (runs("rated", key) for key in range(8)):
        assert abs(first["begun"] - second["begun"]) >= 4 - 2  # less the burst


NAMED = """
from datetime import timedelta
from buquet import Worker, connect

worker = Worker(connect(), lease=timedelta(seconds=3), poll_max=timedelta(seconds=0.1))
worker.task("send", queue_name="mail")(lambda input: None)
"""


def test_0_3_ignores_and_keeps_the_pause_of_a_named_queue(versions, python, tmp_path):
    (tmp_path / "app.py").write_text(NAMED)
    new = versions[1]
    old = new | {"PYTHONPATH": str(released_package("3a1502c"))}

    with connect(new["BUQUET_URL"]) as queue:
        queue.pause(queue_name="mail")
        task = queue.submit("send")
        with worker_process(new, "app:worker", folder=tmp_path):
            await_true(queue.workers, 60)
            python(old, "-m", "buquet", "pause", "other")  # it rewrites the object with the pauses
            [seen] = json.loads(python(old, "-m", "buquet", "workers", "--json").stdout)
            assert seen["state"] == "healthy"
            assert queue.get(task.id).status == "pending"
            with worker_process(old, "app:worker", folder=tmp_path):
                assert queue.wait(task.id, timeout=60).status == "completed"
                assert sorted(queue.paused()) == ["other", "queue mail"]
                told = python(new, "-m", "buquet", "pause", "--queue-name=mail", "--quiet").stderr

    assert "Workers of 0.3 and earlier ignore the pause" in told
