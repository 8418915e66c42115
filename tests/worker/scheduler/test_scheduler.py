"""The scheduler alone: events go in, and decisions come out."""

import ast
import math
import pickle
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path

import pytest
from attrs import evolve

import buquet
from buquet import Limit
from buquet.core import keys
from buquet.core.records import WorkerRecord
from buquet.core.slots import Holder, LimitRecord
from buquet.handlers.handler import Handler
from buquet.store import Listed
from buquet.worker.jobs import Claim
from buquet.worker.messages import LimitRequest, ScanKind, WaitReason
from buquet.worker.scheduler import Scheduler, Usage
from buquet.worker.scheduler.backlog import table
from buquet.worker.scheduler.scheduler import LOWER_PRIORITY_WAIT_SECONDS
from buquet.worker.settings import Settings
from tests.support.helpers import World

NOW, NEVER = 1_800_000_000, math.inf
MOMENT = datetime.fromtimestamp(NOW, UTC)
OPTIONS = {
    "plain": {},
    "single": {"concurrency": 1},
    "slow": {"rate": "1/m"},
    "locked": {"limit": Limit("locked", concurrency=1)},
    "hourly": {"limit": Limit("hourly", rate="1/h")},
}
SPENT = LimitRecord(last_start=NOW - 600)
HELD = LimitRecord(holders=(Holder("peer", 1, MOMENT + timedelta(minutes=1)),))


def task(kind, **options):
    return World().queue().submit(kind, **options)


class Driver:
    """Plays the threads and the store of a worker."""

    def __init__(self, *events):
        minute = timedelta(minutes=1)
        settings = Settings(
            id="me",
            threads=2,
            lease=minute,
            poll_min=None,
            poll_max=minute / 12,
            sweep_interval=None,
        )
        self.usage = Usage()
        self.scheduler = Scheduler(settings, self.usage, NOW, is_remote=True, salt=1)
        self.index, self.claims, self._numbers = [], [], count()
        self.at(0)
        self.scheduler.handlers_changed(
            {kind: Handler(kind, task, each) for kind, each in OPTIONS.items()}
        )
        for name, *arguments in events:
            getattr(self, name)(*arguments)

    def at(self, seconds, may_claim=True):
        self.scheduler.update(
            NOW + seconds, seconds, may_claim=may_claim, idle_threads=2, unstarted_tasks=0
        )

    def pause(self, *names):
        self.scheduler.pauses_read(names)

    def submit(self, kind="plain", labels="", priority=0, ttl=None):
        """Add an entry that is newer than all before it."""
        number, expires = next(self._numbers), None if ttl is None else NOW + ttl
        batch_id = keys.new_batch_id(number << 96, 0)
        entry = keys.Entry(
            NOW // 60 - 1, batch_id, 1, "a", priority, 1, expires, kind, number, labels
        )
        self.index.append(entry.key)

    def scan(self, kind=ScanKind.LOOK_BACK):
        request = self.scheduler.scan_begun(kind)
        while request:
            page = [Listed(key, MOMENT) for key in self.index if key > request.after]
            request = self.scheduler.page_listed(kind, page[: request.limit]).next_page
        self.scheduler.scan_ended(kind)

    def ask(self, kind, key, record):
        request = LimitRequest(key, OPTIONS[kind]["limit"], kind, tasks=1)
        assert self.scheduler.begin_limit_request(request)
        self.scheduler.limit_request_ended(request, self.scheduler.limit_read(request, record, 0))

    def claim(self, kind, key="", *, wins=1):
        if key:
            self.ask(kind, key, LimitRecord())
        reserved = self.scheduler.reserve("", [task(kind)], key, is_next=True)
        self.scheduler.claimed(reserved, wins)
        self.claims.append(Claim(reserved.tasks[0], 0, limit=key))

    def lose(self, kind, key=""):
        self.claim(kind, key, wins=0)

    def finish(self):
        self.scheduler.claim_ended(self.claims.pop())

    def order(self):
        """Return the numbers of the entries, as they are handed out."""
        found = []
        while first := self.scheduler.first():
            found.append(first.entry.micros)
            self.scheduler.read_begun(first)
            self.scheduler.entry_dropped(first.entry.key)
            self.scheduler.reads_ended([first])
        return found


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


@pytest.mark.parametrize(
    ("entries", "order"),
    [
        ([{}, {}, {}], [0, 1, 2]),
        ([{"priority": -1}, {}, {"priority": 1}], [2, 1, 0]),
        ([{}, {"ttl": 3600}, {"ttl": 9}, {"ttl": 5}], [3, 2, 0, 1]),
        ([{"ttl": 5}, {"priority": 1}], [1, 0]),
        ([{}, *5 * [{"ttl": 5}]], [1, 2, 3, 0, 4, 5]),
        ([{"ttl": -1, "priority": 9}, {}], [1, 0]),
        ([{"labels": ",w"}, {"labels": ",w", "ttl": 5}, {"labels": ",w", "ttl": -1}, {}], [3, 2]),
        ([{"kind": "other"}, {"kind": "other", "ttl": -1}, {}], [2, 1]),
        ([{"labels": ",f=paused"}, {"labels": ",f=another"}], [1]),
        ([{"kind": "hourly", "labels": f",l={key}"} for key in "aba"], [1]),
        ([{"kind": "hourly", "labels": ",l=a", "ttl": -1}, {}], [1, 0]),
    ],
)
def test_the_order(entries, order):
    driver = Driver(("pause", "paused"), ("claim", "hourly", "a"))
    for each in entries:
        driver.submit(**each)
    driver.scan()

    assert driver.order() == order


@pytest.mark.parametrize(("kind", "key"), [("plain", ""), ("single", ""), ("locked", "a")])
@pytest.mark.parametrize(("priority", "claims"), [(0, 1), (100, 0)])
def test_a_result_passes_its_slot_on_within_the_batch_only_if_that_is_first(
    kind, key, priority, claims
):
    labels = key and f",l={key}"
    driver = Driver(
        ("claim", kind, key),
        ("submit", kind, labels),
        ("submit", kind, labels, priority),
        ("scan",),
    )

    reserved = driver.scheduler.reserve(
        driver.index[0], [task(kind)], key, is_next=False, ending_claims=driver.claims
    )

    assert len(reserved.tasks) == claims


@pytest.mark.parametrize(
    ("seconds", "fields", "claims"),
    [
        (9, {}, 2),
        (1, {}, 4),
        (0.05, {}, 10),
        (0.05, {"max_retries": 0}, 2),
        (0.05, {"lost_count": 1}, 2),
        (0.05, {"lost_count": 2}, 1),
    ],
)
def test_how_many_tasks_two_free_threads_claim(seconds, fields, claims):
    scheduler = (driver := Driver()).scheduler
    driver.usage.note_duration("plain", seconds)

    assert (
        len(scheduler.reserve("", 20 * [evolve(task("plain"), **fields)], is_next=True).tasks)
        == claims
    )


def test_the_waiting_lane_is_refilled_when_an_entry_beyond_its_cut_may_start(
    monkeypatch,
):
    monkeypatch.setattr(table, "MAX_CANDIDATES", 10)
    driver = Driver()
    for number in range(30):
        driver.ask("hourly", str(number), LimitRecord(last_start=NOW - 599 - 10 * number))
        driver.submit("hourly", f",l={number}")
    driver.submit()
    driver.scan()
    assert (driver.order(), driver.scheduler.burst_status().must_go_on) == ([30], True)
    driver.index.pop()

    driver.at(2729)
    assert driver.order() == [28, 29]
    assert ScanKind.REFILL not in driver.scheduler.plan().scans
    driver.at(2730)
    assert ScanKind.REFILL in driver.scheduler.plan().scans
    driver.scan(ScanKind.REFILL)
    assert driver.order() == [27]


def test_a_lower_priority_waits_for_a_refill_although_a_pause_ends_meanwhile(monkeypatch):
    monkeypatch.setattr(table, "MAX_CANDIDATES", 4)
    driver = Driver(("pause", "slow"))
    for priority in [1, 1, 1, 1, 0]:
        driver.submit(priority=priority)
    driver.scan()
    assert driver.order() == [0, 1, 2]

    driver.scheduler.scan_begun(ScanKind.REFILL)
    driver.pause()

    assert driver.order() == []
    driver.scan(ScanKind.REFILL)
    assert driver.order() == [3, 4]


@pytest.mark.parametrize("taken", [1, 2, 3])
def test_a_lower_priority_waits_for_a_refill_after_hints_have_shortened_a_lane(monkeypatch, taken):
    monkeypatch.setattr(table, "MAX_CANDIDATES", 4)
    driver = Driver()
    for priority in [1, 1, 1, 1, 0]:
        driver.submit(priority=priority)
    driver.scan()

    driver.scheduler.peer_seen("peer", " ".join(map(table._hash_entry_key, driver.index[:taken])))

    assert driver.order() == [*range(taken, 3)]
    assert ScanKind.REFILL in driver.scheduler.plan().scans
    driver.scan(ScanKind.REFILL)
    assert driver.order() == [3, 4]


def reading_the_higher_of_two_priorities(kind="plain", labels=""):
    """Return a driver, and the candidate that one of its threads has begun to read."""
    driver = Driver(("submit", kind, labels, 1), ("submit", kind), ("scan",))
    higher = driver.scheduler.first()
    driver.scheduler.read_begun(higher)
    return driver, higher


def test_a_lower_priority_waits_a_moment_for_a_claim_that_has_lost_a_race():
    driver, higher = reading_the_higher_of_two_priorities()
    reserved = driver.scheduler.reserve(higher.entry.key, [task("plain", priority=1)], is_next=True)

    driver.scheduler.claimed(reserved, 0)

    assert driver.order() == []
    driver.at(LOWER_PRIORITY_WAIT_SECONDS)
    assert driver.order() == [1]


def test_a_lower_priority_waits_for_a_batch_that_another_thread_is_writing():
    driver, higher = reading_the_higher_of_two_priorities()

    driver.scheduler.reads_ended([higher])  # without news of the batch, which its writer will bring

    assert driver.order() == []
    driver.scheduler.batch_seen(higher)
    assert driver.order() == [0, 1]


def test_a_lower_priority_leaves_the_slot_to_a_batch_that_is_being_read():
    driver, higher = reading_the_higher_of_two_priorities("locked", ",l=a")
    scheduler = driver.scheduler
    lower = scheduler.first()  # its entry does not name the limit, so only its read shows the rival
    scheduler.read_begun(lower)
    driver.ask("locked", "a", LimitRecord())

    for_lower = scheduler.reserve(lower.entry.key, [task("locked")], "a", is_next=True)
    urgent = task("locked", priority=1)
    for_higher = scheduler.reserve(higher.entry.key, [urgent], "a", is_next=True)

    assert not for_lower.tasks
    assert for_higher.tasks == [urgent]


def test_queries_change_nothing():
    driver = Driver(("claim", "slow"), ("claim", "locked", "a"), ("claim", "hourly", "b"))
    for kind, labels in [("slow", ""), ("locked", ",l=a"), ("hourly", ",l=b"), ("plain", "")]:
        driver.submit(kind, labels, ttl=9)
    driver.scan()
    driver.at(2)
    scheduler = driver.scheduler
    before = pickle.dumps(scheduler)

    scheduler.first(driver.claims), scheduler.next_read(), scheduler.plan()
    scheduler.burst_status()
    scheduler.verdict("locked", "new"), scheduler.status(), scheduler.claim_hints()

    assert pickle.dumps(scheduler) == before


def test_nothing_else_touches_its_state():
    """import-linter keeps its parts private, but does not see attributes."""
    methods = {name for name in vars(Scheduler) if not name.startswith("_")}
    allowed, used = {"scheduler": methods}, set()
    for path in Path(buquet.__file__).parent.glob("worker/**/*.py"):
        for node in () if "scheduler" in path.parts else ast.walk(ast.parse(path.read_bytes())):
            owner = ast.unparse(node.value) if isinstance(node, ast.Attribute) else ""
            if (name := owner.rpartition(".")[2].lstrip("_")) in allowed:
                assert node.attr in allowed[name], (path, node.lineno)
                used.add(node.attr)

    assert used == methods
    assert len(methods) <= 35
    assert all(name.startswith("_") for name in vars(Driver().scheduler))
    assert all(callable(vars(Scheduler)[name]) for name in methods)
