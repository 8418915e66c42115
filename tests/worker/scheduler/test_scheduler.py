"""The scheduler alone: events go in, and decisions come out."""

import ast
import inspect
import pickle
import re
from pathlib import Path

import pytest

import buquet
from buquet.core.records import WorkerRecord
from buquet.worker.messages import WaitReason
from buquet.worker.scheduler import Scheduler
from tests.worker.scheduler.driver import HELD, NEVER, NOW, OPTIONS, SPENT, Driver, task


@pytest.mark.parametrize(
    ("events", "kind", "key", "reason", "seconds", "expiry"),
    [
        ([], "plain", "", None, NEVER, "backlog"),
        ([], "other", "", WaitReason.NO_HANDLER, NEVER, "no worker"),
        ([("pause", "plain")], "plain", "", WaitReason.PAUSED, NEVER, "paused"),
        ([("pause", "*")], "other", "", WaitReason.PAUSED, NEVER, "paused"),
        ([("pause", "plain"), ("pause",)], "plain", "", None, NEVER, "backlog"),
        ([("at", 0, False)], "plain", "", WaitReason.NOT_CLAIMING, NEVER, "backlog"),
        ([("claim", "single")], "single", "", WaitReason.LOCAL_LIMIT, NEVER, "at its limit"),
        ([("claim", "single"), ("finish",)], "single", "", None, NEVER, "backlog"),
        ([("claim", "slow"), ("finish",)], "slow", "", WaitReason.LOCAL_LIMIT, 60, "at its limit"),
        ([("claim", "slow"), ("at", 60)], "slow", "", None, NEVER, "backlog"),
        ([("lose", "slow")], "slow", "", None, NEVER, "backlog"),
        (
            [("claim", "locked", "a")],
            "locked",
            "a",
            WaitReason.SHARED_CONCURRENCY,
            NEVER,
            "at its limit",
        ),
        ([("claim", "locked", "a")], "locked", "b", None, NEVER, "backlog"),
        (
            [("ask", "locked", "a", HELD)],
            "locked",
            "a",
            WaitReason.SHARED_CONCURRENCY,
            0.25,
            "at its limit",
        ),
        ([("claim", "hourly", "a")], "hourly", "a", WaitReason.SHARED_RATE, 3599, "at its limit"),
        (
            [("ask", "hourly", "a", SPENT)],
            "hourly",
            "a",
            WaitReason.SHARED_RATE,
            2999,
            "at its limit",
        ),
        ([("ask", "hourly", "a", SPENT), ("at", 2999)], "hourly", "a", None, NEVER, "backlog"),
        ([("lose", "hourly", "a")], "hourly", "a", None, NEVER, "backlog"),
    ],
)
def test_one_verdict_decides_the_order_the_claim_and_the_reason_for_an_expiry(
    events, kind, key, reason, seconds, expiry
):
    driver = Driver(*events, ("submit", kind, key and f",l={key}"), ("scan",))
    scheduler, late = driver.scheduler, task(kind, ttl_seconds=1)
    times = dict.fromkeys(["started_at", "heartbeat_at", "lease_expires_at"], late.created_at)
    own = WorkerRecord(id="me", host="", pid=1, threads=2, task_types=tuple(OPTIONS), **times)

    verdict = scheduler.verdict(kind, key)

    assert (verdict.reason, verdict.until - NOW) == (reason, seconds)
    assert scheduler.why_late(late, key, own, late.expires_at) == expiry
    assert scheduler.plan().wake_at <= verdict.until
    assert driver.order() == ([] if reason else [0])
    assert len(scheduler.reserve("", [late], key, is_next=True).tasks) == min(verdict.room, 1)
    assert not (reason and verdict.room)


def test_queries_change_nothing():
    driver = Driver(("claim", "slow"), ("claim", "locked", "a"), ("claim", "hourly", "b"))
    for kind, labels in [("slow", ""), ("locked", ",l=a"), ("hourly", ",l=b"), ("plain", "")]:
        driver.submit(kind, labels, ttl=9)
    driver.scan()
    driver.at(2)
    scheduler = driver.scheduler
    before = pickle.dumps(scheduler)

    scheduler._order.first(driver.claims), scheduler.next_batch(), scheduler.plan()
    scheduler.burst_status()
    scheduler.verdict("locked", "new"), scheduler.status(), scheduler.claim_hints()

    assert pickle.dumps(scheduler) == before


WORKER = Path(buquet.__file__).parent / "worker"
OWN_FILES = set(WORKER.glob("scheduler/**/*.py"))


def nodes_in(paths):
    return [node for path in paths for node in ast.walk(ast.parse(path.read_bytes()))]


def test_only_the_schedulers_methods_lead_into_it():
    """import-linter keeps its parts private, but does not see attributes."""
    nodes = nodes_in(set(WORKER.glob("**/*.py")) - OWN_FILES)
    attributes = [ast.unparse(node) for node in nodes if isinstance(node, ast.Attribute)]

    used = {path for text in attributes for path in re.findall(r"scheduler\.([\w.]+)", text)}

    methods = inspect.getmembers(Scheduler, inspect.isfunction)
    assert used == {name for name, _ in methods if not name.startswith("_")}


def test_only_its_table_changes_the_work_in_flight():
    nodes = nodes_in(OWN_FILES - {WORKER / "scheduler/in_flight.py"})
    calls = [ast.unparse(node.func) for node in nodes if isinstance(node, ast.Call)]
    targets = [ast.unparse(node) for node in nodes if is_written(node)]

    calls_on_fields = {m[1] for each in calls if (m := re.search(r"in_flight\.\w+\.(\w+)$", each))}
    assert calls_on_fields == {"values"}
    assert [each for each in targets if "in_flight." in each] == []


def is_written(node):
    return isinstance(getattr(node, "ctx", None), ast.Store | ast.Del)


def test_each_part_writes_only_its_own_fields():
    targets = [ast.unparse(node) for node in nodes_in(OWN_FILES) if is_written(node)]

    assert [target for target in targets if re.match(r"self\.\w+\.\w+($|[.\[])", target)] == []


@pytest.mark.parametrize(("seconds", "is_remembered"), [(2900, True), (3100, False)])
def test_exhausted_rate_limit_is_forgotten_once_it_has_room_again(seconds, is_remembered):
    driver = Driver(("ask", "hourly", "a", SPENT), ("at", seconds))

    driver.scheduler.release_idle_slots()

    assert driver.scheduler._grants.knows("a") == is_remembered


def test_heartbeat_renews_only_the_limits_in_which_the_worker_holds_slots():
    driver = Driver(("claim", "locked", "concurrency"), ("claim", "hourly", "rate"))

    assert driver.scheduler.status().limits == ("concurrency",)
