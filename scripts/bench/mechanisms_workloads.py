"""The workloads of the group `mechanisms`. Each suits one mechanism of the scheduler.

A workload gets a new simulated fleet, and returns its results. Its docstring is printed with them.
Workers have eight threads unless the workload says otherwise.
"""

from collections import Counter
from collections.abc import Callable, Collection
from datetime import timedelta
from statistics import median
from typing import NamedTuple
from unittest import mock

from buquet import Limit
from buquet.core import keys
from buquet.worker.scheduler.backlog import table
from scripts.bench.settings import Settings
from tests.fleet.capacity import Queueing
from tests.fleet.fleet import MONTH, PRICES, Fleet
from tests.fleet.limits import Limited, fill
from tests.fleet.overload import App, bounded_fan_outs, share_started_after_spike
from tests.fleet.tenants import Site, mails_beside_imports, threads_beside_a_hanging_tenant
from tests.fleet.weekend import Monday

SETTLING_SECONDS = 20
"""For how long new workers poll and read the roster more often."""

POLL_MAX_SECONDS = 5


class Result(NamedTuple):
    """One number that a workload has measured."""

    what: str
    unit: str
    value: float


Workload = Callable[[Fleet, Settings], list[Result]]


def _dollars(fleet: Fleet) -> float:
    return sum(price * fleet.calls[operation] for operation, price in PRICES.items())


def _price(fleet: Fleet, tasks: int) -> Result:
    return Result("price", "$/million", _dollars(fleet) / tasks * 1e6)


def _waits(fleet: Fleet, task_ids: Collection[str]) -> list[float]:
    """Return how long tasks have waited. One that has not started counts with its wait so far."""
    waits = []
    for task_id in task_ids:
        if task_id in fleet.waits:
            waits.append(fleet.waits[task_id])
        else:
            due_at = fleet.queue.get(task_id).available_at
            waits.append((fleet.engine.now() - due_at).total_seconds())
    return waits


def _median_wait(fleet: Fleet, task_ids: Collection[str]) -> Result:
    return Result("median wait", "s", median(_waits(fleet, task_ids)))


def _longest_wait(fleet: Fleet, task_ids: Collection[str]) -> Result:
    return Result("longest wait", "s", max(_waits(fleet, task_ids)))


def _run_until_started(fleet: Fleet, task_ids: Collection[str], seconds: float) -> None:
    end = fleet.engine.time + seconds
    while fleet.engine.time < end and not fleet.waits.keys() >= set(task_ids):
        fleet.run(0.5)


def _steady_traffic(
    fleet: Fleet, workers: int, rate: float, seconds: float, **options: object
) -> list[Result]:
    """Return the price and the wait of traffic, measured once it flows."""
    fleet.start(workers)
    fleet.run(SETTLING_SECONDS)
    fleet.traffic(rate, 10, **options)
    fleet.calls.clear()
    task_ids = fleet.traffic(rate, seconds, **options)
    price = _price(fleet, len(task_ids))
    _run_until_started(fleet, task_ids, 60)
    return [price, _median_wait(fleet, task_ids)]


def _table_of(entries: int) -> mock._patch:
    """Shrink the table, so that a backlog which takes little CPU time does not fit into it."""
    return mock.patch.object(table, "MAX_CANDIDATES", entries)


# --- finding work


def steady_traffic(fleet: Fleet, settings: Settings) -> list[Result]:
    """16 workers get five tasks of 0.25 s a second."""
    return _steady_traffic(fleet, 16, 5, settings.sized(30))


def long_tasks(fleet: Fleet, settings: Settings) -> list[Result]:
    """16 workers get five tasks of 8 s a second."""
    return _steady_traffic(fleet, 16, 5, settings.sized(30), takes=8)[:1]


def delayed_tasks(fleet: Fleet, settings: Settings) -> list[Result]:
    """16 workers get two tasks a second, each delayed by 10 s."""
    return _steady_traffic(fleet, 16, 2, settings.sized(45), delay=timedelta(seconds=10))[:1]


def traffic_on_postgres(fleet: Fleet, settings: Settings) -> list[Result]:
    """Four workers get a task about every second."""
    return _steady_traffic(fleet, 4, 1, max(settings.sized(60), 10))[1:]


def quiet_queue(fleet: Fleet, settings: Settings) -> list[Result]:
    """One worker gets a task about every minute."""
    fleet.start()
    task_ids = []
    for _ in range(settings.sized(15)):
        fleet.run(fleet.vary(60))
        task_ids.append(fleet.submit(0.25))
    fleet.finish()
    return [_median_wait(fleet, task_ids)]


def traffic_of_another_type(fleet: Fleet, settings: Settings) -> list[Result]:
    """A worker gets no tasks, on a queue with two tasks a second of another type."""
    fleet.start(types=["other"])
    fleet.run(SETTLING_SECONDS)
    fleet.calls.clear()
    seconds = settings.sized(60)
    fleet.traffic(2, seconds)
    return [Result("listings", "a second", fleet.calls["list"] / seconds)]


def idle_fleet(fleet: Fleet, settings: Settings) -> list[Result]:
    """Four workers get no tasks."""
    fleet.start(4)
    fleet.run(65)
    fleet.calls.clear()
    seconds = settings.sized(300)
    fleet.run(seconds)
    return [Result("price", "$/month", _dollars(fleet) / seconds * MONTH)]


def traffic_without_rings(fleet: Fleet, settings: Settings) -> list[Result]:
    """One worker gets five tasks a second from a producer that does not ring."""
    fleet.queue.ledger.doorbell.is_rung = False
    price, wait = _steady_traffic(fleet, 1, 5, settings.sized(45))
    return [wait, price]


def one_free_worker(fleet: Fleet, settings: Settings) -> list[Result]:
    """Five of six workers are busy, and single tasks come without a ring."""
    fleet.start(6, threads=1)
    fleet.run(SETTLING_SECONDS)
    for _ in range(5):
        fleet.submit(86000)
    fleet.queue.ledger.doorbell.is_rung = False
    task_ids = []
    for _ in range(settings.sized(8)):
        fleet.run(fleet.vary(120))
        task_ids.append(fleet.submit(0))
    _run_until_started(fleet, task_ids, 60)
    return [_longest_wait(fleet, task_ids)]


def priority_behind_a_backlog(fleet: Fleet, settings: Settings) -> list[Result]:
    """A worker with a backlog of tasks of 1 s gets one of a higher priority each second."""
    seconds = settings.sized(20)
    for _ in range(8 * (seconds + 2 * POLL_MAX_SECONDS)):
        fleet.submit(fleet.vary(1))
    fleet.start()
    fleet.run(1)
    task_ids = fleet.traffic(1, seconds, takes=0.1, priority=1)
    _run_until_started(fleet, task_ids, 60)
    return [_median_wait(fleet, task_ids)]


def _add_unserved_backlog(fleet: Fleet, batches: int) -> None:
    """Store entries of a type that no worker serves. Only their keys are ever listed."""
    task_id = fleet.submit(0, "unserved")
    (listed,) = fleet.bucket.list(keys.first_entry_prefixes(task_id)[0])
    folder, name = listed.key.rsplit("/", 1)
    minute = folder.rpartition("/")[0]
    for _ in range(batches - 1):
        digits = f"{fleet.chance.getrandbits(32):08x}"
        fleet.bucket.put(f"{minute}/{digits[0]}/{name.replace(task_id[:8], digits)}", b"")


def _listings_under_traffic(fleet: Fleet, seconds: float) -> list[Result]:
    fleet.start(sweep_interval=None)
    fleet.traffic(2, 2)
    fleet.calls.clear()
    fleet.traffic(2, seconds)
    return [
        Result("keys listed", "a second", fleet.calls["keys"] / seconds),
        Result("listings", "a second", fleet.calls["list"] / seconds),
    ]


def old_backlog_of_others(fleet: Fleet, settings: Settings) -> list[Result]:
    """A worker gets two tasks a second, beside 5,000 of another type that are an hour old."""
    _add_unserved_backlog(fleet, max(settings.sized(5000), 1500))
    fleet.run(3600)
    return _listings_under_traffic(fleet, settings.sized(60))


def new_backlog_of_others(fleet: Fleet, settings: Settings) -> list[Result]:
    """A worker gets two tasks a second, beside 5,000 of another type that are a minute old."""
    _add_unserved_backlog(fleet, max(settings.sized(5000), 1500))
    fleet.run(60)
    return _listings_under_traffic(fleet, settings.sized(30))


def slow_submit(fleet: Fleet, settings: Settings) -> list[Result]:
    """Beside 1,200 tasks of another type, a submit takes 90 s to arrive."""
    _add_unserved_backlog(fleet, 1200)
    task_id = fleet.submit(0)
    (listed,) = fleet.bucket.list(keys.first_entry_prefixes(task_id)[0])
    body = fleet.bucket.get(listed.key).body
    fleet.bucket.delete([listed.key])
    fleet.start(sweep_interval=None)
    fleet.run(90)
    fleet.bucket.put(listed.key, body)
    _run_until_started(fleet, [task_id], settings.sized(600))
    return [Result("wait after its arrival", "s", _waits(fleet, [task_id])[0] - 90)]


# --- dividing a backlog


def shared_backlog(fleet: Fleet, settings: Settings) -> list[Result]:
    """Four workers run a backlog of 400 tasks of 1 s."""
    fleet.start(4)
    fleet.run(SETTLING_SECONDS)
    fleet.calls.clear()
    started_at = fleet.engine.time
    for _ in range(settings.sized(400)):
        fleet.submit(fleet.vary(1))
    fleet.finish()
    return [_price(fleet, fleet.ended), Result("time", "s", fleet.engine.time - started_at)]


def shared_batches(fleet: Fleet, settings: Settings) -> list[Result]:
    """Eight workers run ten batches of 100 tasks of 1 s."""
    fleet.start(8)
    fleet.run(SETTLING_SECONDS)
    fleet.calls.clear()
    for _ in range(10):
        fleet.submit_batch([fleet.vary(1) for _ in range(settings.sized(100))])
    fleet.finish()
    return [_price(fleet, fleet.ended)]


def parts_of_a_join(fleet: Fleet, settings: Settings) -> list[Result]:
    """16 workers run 600 tasks of 0.25 s, on which one more depends."""
    part_ids = [fleet.submit(fleet.vary(0.25)) for _ in range(max(settings.sized(600), 300))]
    fleet.submit(0, depends_on=part_ids)
    fleet.calls.clear()
    fleet.start(16)
    fleet.finish()
    fleet.run(3)
    return [Result("reads", "a task", fleet.calls["get"] / len(part_ids))]


def stuck_peer(fleet: Fleet, settings: Settings) -> list[Result]:
    """One of two single threads is stuck, beside 200 tasks of 1 s. The oldest ten are timed."""
    fleet.start(threads=1)
    fleet.submit(3600)
    fleet.run(1)
    task_ids = [fleet.submit(1) for _ in range(settings.sized(200))]
    fleet.start(threads=1)
    _run_until_started(fleet, task_ids[:10], 600)
    return [_longest_wait(fleet, task_ids[:10])]


def priority_beyond_the_table(fleet: Fleet, settings: Settings) -> list[Result]:
    """A task of a higher priority comes after 400 of 1 s, in a table that is shrunk to 100."""
    with _table_of(settings.sized(100)):
        for _ in range(settings.sized(400)):
            fleet.submit(fleet.vary(1))
        fleet.start()
        fleet.run(1)
        task_id = fleet.submit(0, priority=1)
        _run_until_started(fleet, [task_id], 600)
    return [_longest_wait(fleet, [task_id])._replace(what="wait")]


# --- the order


def codes_beside_videos(fleet: Fleet, settings: Settings) -> list[Result]:
    """A worker with a backlog of tasks of 20 s gets two short ones a second, with `ttl=20`."""
    seconds = settings.sized(60)
    for _ in range(40 + seconds):
        fleet.submit(fleet.vary(20))
    fleet.start(types=["work", "code"])
    task_ids = fleet.traffic(2, seconds, takes=0.1, task_type="code", ttl_seconds=20)
    _run_until_started(fleet, task_ids, 20)
    percent = 100 * len(fleet.waits.keys() & task_ids) / len(task_ids)
    return [Result("deadlines met", "%", percent)]


def flood_of_deadlines(fleet: Fleet, settings: Settings) -> list[Result]:
    """A worker with a backlog gets more tasks with `ttl=12` than it can run."""
    seconds = settings.sized(120)
    for _ in range(2 * seconds):
        fleet.submit(fleet.vary(4))
    fleet.start(types=["work", "code"])
    fleet.traffic(3, 20, takes=4, task_type="code", ttl_seconds=12)
    earlier_ids = set(fleet.waits)
    fleet.traffic(3, seconds, takes=4, task_type="code", ttl_seconds=12)
    starts = Counter(fleet.queue.get(each).task_type for each in fleet.waits.keys() - earlier_ids)
    percent = 100 * starts["work"] / starts.total()
    return [Result("starts of the backlog", "%", percent)]


def batch_above_long_tasks(fleet: Fleet, settings: Settings) -> list[Result]:
    """A worker has a batch of 100 tasks of 0.25 s, and eight of a minute with a lower priority."""
    for _ in range(8):
        fleet.submit(60)
    task_ids = fleet.submit_batch([fleet.vary(0.25) for _ in range(100)], priority=1)
    fleet.start()
    _run_until_started(fleet, task_ids, 600)
    start_order = list(fleet.waits)
    last_position = max(start_order.index(task_id) for task_id in task_ids)
    return [Result("lower tasks that pass the batch", "of 8", last_position + 1 - len(task_ids))]


def _small_tenants_beside(
    fleet: Fleet, workers: int, imports: int, size: int, seconds: int
) -> list[Result]:
    site = Site(fleet, fair="tenant")
    site.start(workers)
    fleet.run(SETTLING_SECONDS)
    for number in range(imports):
        site.submit(f"import {number}", [fleet.vary(1) for _ in range(size)])
    task_ids = []
    for number in range(seconds):
        fleet.run(fleet.vary(1))
        task_ids += site.submit(number, [fleet.vary(1)])
    _run_until_started(fleet, task_ids, 600)
    return [_median_wait(fleet, task_ids)]


def customers_beside_an_import(fleet: Fleet, settings: Settings) -> list[Result]:
    """A worker has an import of 1,000 tasks of 1 s, and gets another tenant's task each second."""
    return _small_tenants_beside(fleet, 1, 1, settings.sized(1000), settings.sized(20))


def mails_beside_slow_imports(fleet: Fleet, settings: Settings) -> list[Result]:
    """A worker has eight imports of tasks of 20 s, and gets a mail of 0.5 s about each second."""
    mails = mails_beside_imports(fleet, seconds=max(settings.sized(120), 20))
    started_mails = fleet.waits.keys() & mails
    return [Result("mails that start", "%", 100 * len(started_mails) / len(mails))]


def one_tenant_hangs(fleet: Fleet, settings: Settings) -> list[Result]:
    """Three tenants have batches of one function. It takes 0.2 s for two, and 10 s for one."""
    threads = threads_beside_a_hanging_tenant(fleet, seconds=max(settings.sized(40), 10))
    return [Result("threads of the healthy tenants", "threads", threads)]


def many_tenants_at_once(fleet: Fleet, settings: Settings) -> list[Result]:
    """Four workers have 300 tenants with six tasks of 1 s, and get a new tenant each second."""
    return _small_tenants_beside(fleet, 4, settings.sized(300), 6, max(settings.sized(20), 3))


def batches_of_short_tasks(fleet: Fleet, settings: Settings) -> list[Result]:
    """A worker runs ten batches of 100 tasks of 5 ms."""
    for _ in range(settings.sized(10)):
        fleet.submit_batch([fleet.vary(0.005) for _ in range(100)])
    started_at = fleet.engine.time
    fleet.start()
    fleet.finish()
    return [_price(fleet, fleet.ended), Result("time", "s", fleet.engine.time - started_at)]


def backlog_of_single_tasks(fleet: Fleet, settings: Settings) -> list[Result]:
    """A worker runs 1,000 empty single tasks."""
    for _ in range(settings.sized(1000)):
        fleet.submit(0)
    fleet.calls.clear()
    started_at = fleet.engine.time
    fleet.start()
    fleet.finish()
    return [
        Result("time", "s", fleet.engine.time - started_at),
        Result("writes", "a task", fleet.calls["put"] / fleet.ended),
    ]


def backlog_with_near_deadlines(fleet: Fleet, settings: Settings) -> list[Result]:
    """A worker runs 2,000 empty single tasks with a `ttl` of a minute."""
    for _ in range(settings.sized(2000)):
        fleet.submit(0, ttl=60)
    started_at = fleet.engine.time
    fleet.start()
    fleet.finish()
    return [Result("time", "s", fleet.engine.time - started_at)]


# --- expiry


def deadlines_on_a_busy_worker(fleet: Fleet, settings: Settings) -> list[Result]:
    """Ten tasks pass their deadlines while the worker's only thread is busy."""
    delays = []
    fleet.submit(3600)
    fleet.start(threads=1)
    fleet.workers[0].on_expired(
        lambda task: delays.append((fleet.engine.now() - task.expires_at).total_seconds())
    )
    for _ in range(settings.sized(10)):
        fleet.run(fleet.vary(6))
        fleet.submit(0, ttl_seconds=10)
    fleet.run(120)
    return [Result("median delay of the expiry", "s", median(delays))]


def deadlines_in_a_fleet(fleet: Fleet, settings: Settings) -> list[Result]:
    """Eight workers see 40 paused tasks pass their deadline together."""
    fleet.queue.pause("work")
    fleet.start(8)
    fleet.run(SETTLING_SECONDS)
    deadline = fleet.engine.now() + timedelta(seconds=10)
    tasks = settings.sized(40)
    for _ in range(tasks):
        fleet.submit(0, expires_at=deadline)
    fleet.run(9)
    fleet.calls.clear()
    fleet.run(3 * POLL_MAX_SECONDS)
    return [Result("writes", "a task", fleet.calls["put"] / tasks)]


def deadlines_after_a_weekend(fleet: Fleet, settings: Settings) -> list[Result]:
    """A deadline passes just after a worker has started, behind 10,000 overdue tasks."""
    with bounded_fan_outs():
        monday = Monday(fleet, settings.sized(10_000))
        task_id = fleet.submit(0, "unserved", ttl_seconds=1)
        monday.worker(monday.hook)
        while task_id not in monday.hook_delays:
            fleet.run(1)
    return [Result("delay of the expiry", "s", monday.hook_delays[task_id])]


# --- shared limits


def traffic_under_a_limit(fleet: Fleet, settings: Settings) -> list[Result]:
    """A worker gets three tasks of 0.1 s a second, under a shared `concurrency` of 4."""
    limited = Limited(fleet)
    limited.declare(Limit("db", concurrency=4))
    limited.start(1)
    for _ in range(settings.sized(150)):
        fleet.run(fleet.chance.expovariate(3))
        limited.submit(1, fleet.vary(0.1))
    fleet.finish()
    return [Result("writes of the limit", "a task", limited.limit_writes / fleet.ended)]


def _tasks_of_spent_rates(fleet: Fleet, key_count: int) -> Limited:
    """Submit a task for each of many limit keys, which allow no start for five minutes."""
    limited = Limited(fleet)
    limited.declare(Limit("mail", rate="12/h", per="key"))
    for key in range(key_count):
        limited.submit(1, 0, key)
    fill(limited, key_count, 0)
    return limited


def free_key_behind_spent_rates(fleet: Fleet, settings: Settings) -> list[Result]:
    """A task of a free key follows 60 whose rates are spent, in a table that is shrunk to 30."""
    with _table_of(settings.sized(30)):
        limited = _tasks_of_spent_rates(fleet, settings.sized(60))
        limited.start(1)
        fleet.run(SETTLING_SECONDS)
        task_ids = limited.submit(1, 0, "free")
        _run_until_started(fleet, task_ids, settings.sized(600))
    return [_longest_wait(fleet, task_ids)._replace(what="wait")]


def other_type_behind_spent_rates(fleet: Fleet, settings: Settings) -> list[Result]:
    """A new worker with one thread finds 500 keys whose rates are spent, and then another type."""
    limited = _tasks_of_spent_rates(fleet, max(settings.sized(500), 100))
    task_id = fleet.submit({"key": "plain", "takes": 0}, "plain")
    limited.start(1, threads=1)
    fleet.workers[0].task("plain")(fleet.handler)
    _run_until_started(fleet, [task_id], 600)
    return [_longest_wait(fleet, [task_id])._replace(what="wait")]


# --- overload


def overloaded_worker(fleet: Fleet, settings: Settings) -> list[Result]:
    """A worker on `aws-slow` gets 32 tasks a second with `ttl=10`, twice as many as it can run."""
    throughput = App(fleet).throughput(32, lead=25, seconds=settings.sized(30), ttl_seconds=10)
    return [Result("throughput", "tasks/s", throughput)]


def spike_on_a_small_server(fleet: Fleet, settings: Settings) -> list[Result]:
    """Four workers get a spike of tasks with `ttl=20`, on a server for 50 requests a second."""
    with bounded_fan_outs():
        app = App(fleet, 4)
        store = Queueing(fleet, 50)
        share = share_started_after_spike(app, store, after=settings.sized(45), ttl=20)
    return [Result("new tasks that start afterwards", "%", 100 * share)]
