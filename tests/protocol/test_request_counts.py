"""What each act costs on S3, in requests: DESIGN's table, counted on a real client."""

import random
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from http.server import BaseHTTPRequestHandler
from itertools import cycle
from typing import Any

import pytest

from buquet import Queue, RetryPolicy, Sweeper, Worker, connect
from buquet.cli.commands.live import _screen_lines
from buquet.clock import EPOCH
from buquet.core.commit import Commit
from buquet.core.keys import DOORBELL
from buquet.ledger import reader
from buquet.ledger.lock import Lock
from buquet.store import Store
from buquet.store.sqlite import SqliteStore
from buquet.testing import FakeClock, FaultyStore
from tests.support.helpers import World, work
from tests.support.s3_servers import S3Server
from tests.support.workers import RUNNING_TASK_ID, write_heartbeat


class Counted(FaultyStore):
    """Counts all calls to a store, those for the doorbell too."""

    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self.counted: Counter[str] = Counter()

    def _call(self, op: str, key: str, act: Callable[[], Any]) -> Any:
        self.counted[op] += 1
        return super()._call(op, key, act)


class Meter:
    """Counts the requests of a queue on S3. Those for the doorbell have tests of their own."""

    def __init__(
        self, server: S3Server, clock: FakeClock | None = None, *, doorbell: bool = False
    ) -> None:
        self.counted: Counter[str] = Counter()
        self.queue = Queue(server.store(on_request=self._count, clock=clock), doorbell=doorbell)
        self.queue.now()  # a process asks for the time once, before its first write
        self.queue.ledger.journal.move_start(EPOCH)  # and for this, after its first record

    def _count(self, operation: str) -> None:
        self.counted[operation] += 1

    @contextmanager
    def counting(self) -> Iterator[Counter[str]]:
        """Count from here on; what is to be deleted is deleted before and after."""
        self.queue.store.flush()
        self.counted.clear()
        yield self.counted
        self.queue.store.flush()

    def worker(self, handler: Callable[..., Any] = lambda input: input, **settings: Any) -> Worker:
        worker = Worker(self.queue, check=False, **settings)
        worker.task("job")(handler)
        return worker


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    """Time stands still, in the server too: as it passes, a worker polls and deletes more."""
    clock = FakeClock(datetime.now(UTC))
    monkeypatch.setattr(
        BaseHTTPRequestHandler,
        "date_time_string",
        lambda *_: format_datetime(clock.now(), usegmt=True),
    )
    return clock


@pytest.fixture
def meter(moto: S3Server, clock: FakeClock) -> Iterator[Meter]:
    meter = Meter(moto, clock)
    yield meter
    meter.queue.close()


@pytest.fixture
def ringing(moto: S3Server, clock: FakeClock, monkeypatch: pytest.MonkeyPatch) -> Iterator[Meter]:
    monkeypatch.setattr(
        "buquet.ledger.doorbell.RING_TIMEOUT_SECONDS", 30
    )  # the machine may be busy
    meter = Meter(moto, clock, doorbell=True)
    yield meter
    meter.queue.close()


@pytest.fixture
def live_meter(moto: S3Server) -> Iterator[Meter]:
    """For a worker whose threads wait for time to pass."""
    meter = Meter(moto)
    yield meter
    meter.queue.close()


RING = Counter(get=1, put=1)


def test_submitting_one_task_takes_one_put_without_the_doorbell(meter: Meter) -> None:
    with meter.counting() as counted:
        meter.queue.submit("job", 1)

    assert counted == {"put": 1}


def test_a_submit_to_a_quiet_queue_takes_a_put_and_a_ring(ringing: Meter, clock: FakeClock) -> None:
    """For ten minutes after it has found the queue quiet, a producer rings without a read."""
    unread = Counter(put=1)

    for seconds, ring in [(0, RING), (60, unread), (60, unread), (500, RING), (5, RING)]:
        clock.advance(seconds=seconds)
        ringing.queue.now()
        with ringing.counting() as counted:
            ringing.queue.submit("job", 1)
        assert counted == Counter(put=1) + ring, seconds


def test_a_task_for_over_an_hour_later_takes_no_ring(ringing: Meter) -> None:
    with ringing.counting() as counted:
        ringing.queue.submit("job", 1, delay=timedelta(minutes=63))

    assert counted == {"put": 1}


@pytest.mark.long
def test_submitting_many_at_once_takes_two_rings(ringing: Meter) -> None:
    with ringing.counting() as counted:
        ringing.queue.submit_many([("job", number) for number in range(10)], batch_size=1)

    assert counted == Counter(put=10) + RING + RING


@pytest.mark.long
@pytest.mark.parametrize("producers", [1, 16])
def test_a_busy_queue_takes_two_puts_a_minute_for_rings_and_two_gets_a_producer(
    producers: int,
) -> None:
    world = World()
    store = Counted(world.store)
    queues = cycle([world.queue(store, seed=seed) for seed in range(producers)])

    for _ in range(2):  # the cover grows in the first minute
        store.counted.clear()
        for _ in range(240):
            next(queues).submit("job")
            world.clock.advance(seconds=0.25)

    assert store.counted == {"put": 240 + 2, "get": 2 * producers}


def test_a_submit_on_sqlite_takes_no_ring(sqlite_store: SqliteStore) -> None:
    Queue(sqlite_store).submit("job", 1)

    assert sqlite_store.get(DOORBELL) is None


@pytest.mark.long
def test_a_retry_takes_one_ring(ringing: Meter, meter: Meter, clock: FakeClock) -> None:
    for each in (ringing, meter):
        each.queue.submit("job", 1, retry_policy=RetryPolicy(initial_seconds=60))
    clock.advance(seconds=10)

    for each in (ringing, meter):
        with each.counting():
            work(each.worker(lambda input: 1 / 0))

    assert ringing.counted == meter.counted + RING


def test_a_sweeper_that_does_not_hold_the_lock_takes_a_get_every_other_minute() -> None:
    world, turn = World(), timedelta(minutes=1)
    store = Counted(world.store)
    holder, other = (
        Lock(each.ledger, "sweep") for each in (world.queue(seed=2), world.queue(store))
    )

    for _ in range(10):
        assert holder.try_acquire(1.9 * turn)
        assert not other.try_acquire(1.9 * turn)
        world.clock.advance(turn)

    assert store.counted == {"put": 1, "get": 5}  # at first it does not know of the holder


@pytest.mark.parametrize(("size", "puts"), [(1, 10), (10, 1)], ids=["single", "batched"])
def test_submitting_many_takes_a_put_a_batch(meter: Meter, size: int, puts: int) -> None:
    with meter.counting() as counted:
        meter.queue.submit_many([("job", number) for number in range(10)], batch_size=size)

    assert counted == {"put": puts}


def test_a_large_payload_takes_a_put_and_a_get_more(meter: Meter) -> None:
    with meter.counting() as counted:
        task = meter.queue.submit("job", "x" * 100_000)
    assert counted == {"put": 2}

    with meter.counting() as counted:
        assert len(meter.queue.get(task.id).input) == 100_000
    assert counted["get"] + counted["list"] == 3  # no object of the batch yet, its entry, the input

    with meter.counting() as counted:
        assert [each.id for each in meter.queue.list("pending")] == [task.id]
    assert counted["get"] == 3  # the object, for the order and again for the task, and the entry


def test_unique_submit_takes_a_get_and_two_puts_and_duplicate_one_get(meter: Meter) -> None:
    with meter.counting() as counted:
        meter.queue.submit("job", 1, unique="key")
    assert counted == {"get": 1, "put": 2}

    with meter.counting() as counted:
        meter.queue.submit("job", 1, unique="key")
    assert counted == {"get": 1}


def test_a_process_asks_for_the_time_once_before_its_first_write(moto: S3Server) -> None:
    counted: Counter[str] = Counter()
    queue = Queue(moto.store(on_request=lambda name: counted.update([name])), doorbell=False)

    queue.submit("job", 1)
    queue.submit("job", 2)

    assert counted.total() - counted["put"] == 1
    queue.close()


WORKER_LIFE = {"put": 1, "get": 1, "list": 2, "delete": 1}
"""A heartbeat, what is paused, the polls that find all and nothing, and the record's end."""
RECORD = 1
"""The PUT that precedes a bulk delete of entries."""


@pytest.mark.long
def test_claiming_and_finishing_a_batch_of_one_takes_two_puts_and_a_get(meter: Meter) -> None:
    for number in range(20):
        meter.queue.submit("job", number)

    with meter.counting() as counted:
        work(meter.worker())

    assert counted["put"] - WORKER_LIFE["put"] == 2 * 20 + RECORD
    assert counted["get"] - WORKER_LIFE["get"] == 20
    assert counted["list"] <= 2
    assert counted["delete"] <= 1 + 20 / 10


@pytest.mark.long
def test_claiming_and_finishing_short_tasks_in_batches_takes_a_tenth_of_a_put(
    live_meter: Meter, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Those reads follow the time, not the tasks, so a busy machine would make more.
    monkeypatch.setattr("buquet.worker.liveness.heartbeat.REMOTE_CONTROL_GAP_SECONDS", 3600)
    total = 1000
    live_meter.queue.submit_many([("job", number) for number in range(total)])

    with live_meter.counting() as counted:
        live_meter.worker(threads=8).run(burst=True)

    assert not list(live_meter.queue.list("pending"))
    assert counted["put"] <= 0.1 * total
    next_due_at = 1  # it takes a read of the control record, and a listing
    assert counted["get"] - WORKER_LIFE["get"] - next_due_at <= 0.01 * total
    assert counted["list"] - next_due_at < 0.01 * total


@pytest.mark.long
@pytest.mark.parametrize(
    ("by", "size"),
    [("worker", 10), pytest.param("worker", 100, marks=pytest.mark.long), ("sweeper", 1)],
)
def test_expiry_takes_two_puts_and_a_get_per_batch(meter: Meter, size: int, by: str) -> None:
    batches = 3
    meter.queue.submit_many(
        [("job", number) for number in range(size * batches)],
        batch_size=size,
        expires_at=meter.queue.now() - timedelta(minutes=1),
    )

    with meter.counting() as counted:
        if by == "worker":
            work(meter.worker())
        else:
            Sweeper(meter.queue).sweep_once()

    heartbeat = 1 if by == "worker" else 0
    assert counted["put"] == 2 * batches + heartbeat + RECORD
    assert counted["get"] - 1 == batches  # one says what is paused, and whether to plan
    assert counted["list"] <= 2
    assert len(list(meter.queue.list("expired"))) == size * batches


@pytest.mark.long
def test_a_retry_takes_two_puts_and_a_claim_more(live_meter: Meter) -> None:
    attempts: list[int] = []

    def fail_once(input: Any) -> None:
        attempts.append(input)
        if len(attempts) == 1:
            raise ValueError("again")

    soon = RetryPolicy(initial_seconds=0.01)
    task = live_meter.queue.submit("job", 1, retry_policy=soon)
    worker = live_meter.worker(fail_once, poll_min=timedelta(milliseconds=1))

    with live_meter.counting() as counted:
        thread = threading.Thread(target=worker.run)
        thread.start()
        live_meter.queue.wait(task.id, timeout=30)
        worker.stop()
        thread.join(30)

    assert len(attempts) == 2
    plain = 2
    records = len(live_meter.queue.store.list("journal/"))  # a slow machine makes two
    assert counted["put"] - WORKER_LIFE["put"] - records == plain + 2 + 1


def test_the_submitter_of_a_task_reads_it_with_two_gets_until_it_has_begun(meter: Meter) -> None:
    task = meter.queue.submit("job", 1)

    with meter.counting() as counted:
        meter.queue.get(task.id)

    assert counted == {"get": 2}


def test_others_need_a_list_to_read_a_task_that_has_not_begun(meter: Meter) -> None:
    task = Queue(meter.queue.store).submit("job", 1)

    with meter.counting() as counted:
        meter.queue.get(task.id)

    assert counted == {"get": 2, "list": 1}


def test_first_entry_key_cache_evicts_the_oldest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "MAX_CACHED_FIRST_ENTRY_KEYS", 3)
    world = World()
    store = FaultyStore(world.store)
    queue = world.queue(store)
    tasks = [queue.submit("job", number) for number in range(5)]
    store.calls.clear()

    queue.get(tasks[-1].id)
    assert [call.op for call in store.calls] == ["get", "get"]
    queue.get(tasks[0].id)
    assert [call.op for call in store.calls[2:]] == ["get", "list", "get"]


def test_cancelling_a_task_that_has_not_begun_takes_two_puts(meter: Meter) -> None:
    task = meter.queue.submit("job", 1)

    with meter.counting() as counted:
        meter.queue.cancel(task.id)

    # The third read says whether workers have a hook for it.
    assert counted == {"get": 3, "put": 2 + RECORD, "delete": 1}


def test_reading_a_task_takes_one_get(meter: Meter) -> None:
    task = meter.queue.submit("job", 1)
    work(meter.worker())

    for look in (
        lambda: meter.queue.get(task.id).status,
        lambda: meter.queue.history(task.id),
        lambda: meter.queue.wait(task.id).result(),
    ):
        with meter.counting() as counted:
            look()
        assert counted == {"get": 1}


@pytest.mark.long
def test_many_threads_throw_no_connection_away(
    moto: S3Server, caplog: pytest.LogCaptureFixture
) -> None:
    with connect(moto.url(), endpoint_url=moto.endpoint) as queue:
        worker = Worker(queue, threads=32, check=False)
        together = threading.Barrier(32)

        @worker.task("job")
        def job(input: int) -> int:
            together.wait(30)
            return input

        tasks = queue.submit_many([("job", number) for number in range(32)], batch_size=1)
        worker.run(burst=True)
        found = queue.wait([task.id for task in tasks], timeout=10)

    assert [task.output for task in found] == list(range(32))
    assert "pool is full" not in caplog.text


def test_in_the_process_that_submitted_it_a_task_takes_three_puts_and_no_read() -> None:
    world = World()
    store = FaultyStore(world.store)
    queue = world.queue(store)
    worker = Worker(queue, check=False, threads=2, sweep_interval=None)
    worker.task("job")(lambda input: input)
    thread = threading.Thread(target=worker.run)
    thread.start()
    pass_time(world, 60, loops=3)  # poller, heartbeat, watchdog
    done = threading.Event()

    def see(commit: Commit) -> None:
        if any(revision.event == "completed" for _, revision in commit.revisions):
            done.set()

    queue.ledger.observers.append(see)
    store.calls.clear()

    queue.submit("job", 1)
    assert done.wait(30)
    calls = [(call.op, call.key.split("/")[0]) for call in store.calls]
    worker.stop()
    thread.join(30)

    assert calls[:3] == [("put", "ready"), ("put", "tasks"), ("put", "tasks")]
    assert set(calls[3:]) <= {("delete", "ready")}


@pytest.mark.long
@pytest.mark.parametrize(
    ("doorbell", "per_minute"),
    [(True, {"put": 3, "get": 3 + 120, "list": 12}), (False, {"put": 3, "get": 3, "list": 12})],
    ids=["with the doorbell", "without the doorbell"],
)
def test_idle_worker_requests_per_minute(per_minute: dict[str, int], *, doorbell: bool) -> None:
    calls = idle(minutes=5, sweep_interval=None, doorbell=doorbell)

    roster = Counter(list=1)
    assert calls == Counter({op: 5 * n for op, n in per_minute.items()}) + roster


def dollars_a_month(calls: Counter[str], *, minutes: int) -> float:
    """What S3 asks for by its list prices: $0.005 for 1,000 PUT or LIST, $0.0004 for 1,000 GET."""
    price = (calls["put"] + calls["list"]) * 5e-6 + calls["get"] * 4e-7
    return price * 30 * 24 * 60 / minutes


@pytest.mark.long
def test_an_idle_worker_with_ten_schedules_costs_at_most_a_fifth_of_a_dollar_more() -> None:
    calls = idle(minutes=5, sweep_interval=timedelta(minutes=1), schedules=10)

    assert dollars_a_month(calls, minutes=5) <= 6.1 + 0.2


@pytest.mark.long
def test_planning_takes_two_puts_a_run_and_one_for_the_schedule(meter: Meter) -> None:
    meter.queue.schedules.save("often", "job", every=timedelta(hours=1))
    meter.queue.schedules.plan(timedelta(0))

    with meter.counting() as counted:
        assert meter.queue.schedules.plan(timedelta(hours=5)) == 5

    # It lists the schedules and the workers. The schedule was saved a moment ago.
    assert counted == {"get": 2, "list": 2, "put": 2 * 5 + 1}


def test_pausing_and_resuming_take_a_get_and_a_put_each(meter: Meter) -> None:
    for act in (meter.queue.pause, meter.queue.resume):
        with meter.counting() as counted:
            act("job")
        assert counted == {"get": 1, "put": 1}


@pytest.mark.long
def test_filters_cost_a_list_no_request_more(meter: Meter) -> None:
    meter.queue.submit_many([("job", number) for number in range(6)], batch_size=2, max_retries=0)
    work(meter.worker(lambda input: 1 / 0))
    filters: dict[str, Any] = {"task_type": "j*", "since": meter.queue.now() - timedelta(hours=1)}

    for more in ({}, filters | {"error": "division", "worker": "nobody"}):
        with meter.counting() as counted:
            list(meter.queue.list("failed", **more))
        assert counted == {"get": 3, "list": 1}


def test_top_refresh_takes_five_lists_and_few_gets(meter: Meter) -> None:
    meter.queue.submit("job")
    write_heartbeat(meter.queue, names={RUNNING_TASK_ID: "job"})

    with meter.counting() as counted:
        _screen_lines(meter.queue, 80)

    assert counted == {"get": 4, "list": 5}


@pytest.mark.long
def test_tasks_waiting_for_a_thread_are_not_polled_repeatedly() -> None:
    world = World()
    store = FaultyStore(world.store)
    queue = world.queue(store)
    queue.submit_many([("job", number) for number in range(6)], batch_size=1)
    worker = Worker(queue, check=False, threads=4, sweep_interval=None)
    end = threading.Event()

    @worker.task("job", timeout_seconds=3600)
    def job(input: int) -> None:
        end.wait(60)

    minutes, loops = 4, 3  # poller, heartbeat, watchdog
    thread = threading.Thread(target=worker.run)
    thread.start()
    pass_time(world, 60, loops)
    before = len(store.calls)
    pass_time(world, 60 * minutes, loops)
    calls = Counter(call.op for call in store.calls[before:])
    end.set()
    worker.stop()
    thread.join(30)

    assert calls["list"] <= 12 * minutes


def idle(
    minutes: int, *, sweep_interval: timedelta | None, schedules: int = 0, doorbell: bool = True
) -> Counter[str]:
    """Let a worker be idle for minutes of a fake clock; count its calls."""
    world = World()
    for number in range(schedules):
        world.queue().schedules.save(f"s{number}", "job", cron="@yearly")
    world.queue().submit("job", 1, delay=timedelta(days=1))
    store = Counted(world.store)
    queue = Queue(store, chance=random.Random(1), doorbell=doorbell)
    worker = Worker(queue, check=False, sweep_interval=sweep_interval)
    worker.task("job")(lambda input: None)
    thread = threading.Thread(target=worker.run)
    thread.start()
    loops = 3 if sweep_interval is None else 5  # also the sweeper and expiry
    pass_time(world, 60, loops)  # until the pauses have grown to the ceiling
    store.counted.clear()
    pass_time(world, 60 * minutes, loops, step=0.5)  # so often it reads the doorbell
    calls = store.counted.copy()
    worker.stop()
    thread.join(30)
    return calls


def pass_time(world: World, seconds: int, loops: int, step: float = 1) -> None:
    """Let so many seconds pass in steps, and let all loops come to rest after each."""
    for _ in range(round(seconds / step)):
        world.clock.await_waiters(loops)
        world.clock.advance(seconds=step)
    world.clock.await_waiters(loops)
