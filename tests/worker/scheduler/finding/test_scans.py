"""Scans skip through the shards of real stores without missing a key."""

import random
import threading
from datetime import timedelta

import pytest

from buquet import Queue, Worker, connect
from buquet.core import keys
from buquet.ledger.due_entries import IN_EACH_SHARD, select_due_entries
from buquet.store.sqlite import SqliteStore
from buquet.worker.scheduler.backlog import table
from tests.support.helpers import World, wait_until, work
from tests.support.planted_faults import caught


@pytest.fixture(
    params=["memory", "sqlite", pytest.param("moto", marks=pytest.mark.long), "seaweed"]
)
def store(request):
    """An empty store of each kind. Moto takes long over so many requests."""
    return request.getfixturevalue(f"{request.param}_store")


def test_seeking_misses_no_entry_of_either_format(store):
    chance, entries = random.Random(1), []
    for _ in range(90):
        batch_id = chance.choice("07f") + keys.new_batch_id(chance.getrandbits(128), 0)[1:]
        micros = chance.choice([None, 0, 30_000_000, *chance.sample(range(60_000_000), 3)])
        entries.append(keys.Entry(chance.randint(5, 6), batch_id, 1, "a", 0, 1, None, "t", micros))
        store.put(entries[-1].key, b"")
    listed_in_all = 0

    ranges = [sorted(each.position for each in chance.sample(entries, 2)) for _ in range(5)]
    for since, until in [*ranges, [(300, ""), (301, "")]]:
        after, listed = keys.next_list_after_key("", since, until), []
        while after is not None and (page := store.list(keys.READY, after=after, limit=3)):
            listed += [each.key for each in page]
            after = keys.next_list_after_key(listed[-1], since, until)
        assert {each.key for each in entries if since <= each.position <= until} <= set(listed)
        assert listed == sorted(set(listed))
        listed_in_all += len(listed)

    assert listed_in_all < 5 * len(entries)


def test_sql_selects_the_entries_of_a_time_by_seeking(sqlite_store):
    chance, entries = random.Random(1), []
    for _ in range(150):
        batch_id = keys.new_batch_id(chance.getrandbits(128), 0)
        micros = chance.choice([0, 59_999_999, *chance.sample(range(60_000_000), 4)])
        entries.append(keys.Entry(chance.randint(5, 7), batch_id, 1, "a", 0, 1, None, "t", micros))
        sqlite_store.put(entries[-1].key, b"")
    listed = sqlite_store.list(keys.READY)

    for after in ["", listed[75].key] * 20:
        since, until = sorted(each.due for each in chance.sample(entries, 2))
        due = {each.key for each in entries if since <= each.due < until and each.key > after}
        found = select_due_entries(sqlite_store, since, until, after=after)
        assert found == [each for each in listed if each.key in due]

    values = dict.fromkeys(["after", "minute", "first", "end"], "")
    plan = sqlite_store.select(f"EXPLAIN QUERY PLAN {IN_EACH_SHARD}", **values)
    assert "(key>? AND key<?)" in plan[-1][-1]


@pytest.mark.long
@pytest.mark.parametrize("limits", [{}, {"concurrency": 1}])
def test_on_sqlite_a_busy_worker_finds_a_priority_without_listing_the_backlog(tmp_path, limits):
    world, listings = World(), []

    class Watched(SqliteStore):
        def list(self, prefix, **options):
            listings.append(prefix)
            return super().list(prefix, **options)

    path = tmp_path / "q.db"
    with (
        Queue(Watched(path, clock=world.clock)) as queue,
        connect(path=path, clock=world.clock) as producer,
    ):
        for _ in range(300):
            producer.submit("video")
        worker = Worker(queue, check=False)
        worker.task("video", **limits)(lambda input: None)
        worker.task("code")(lambda input: None)
        run = worker._new_run()
        run.heartbeat.beat()
        world.clock.advance(10)
        run.poller.step()
        run.pool.do(run.dispatcher.next(block=False))
        assert run.dispatcher.next(block=False).kind == "video"
        run.dispatcher.begin_claiming()  # a thread is free
        run.poller.step()
        listings.clear()

        code = producer.submit("code", priority=1)
        world.clock.advance(0.03)
        run.poller.step()

        assert run.dispatcher.next(block=False).entry.batch_id == code.batch_id
        assert keys.READY not in listings


@pytest.mark.long
@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.long) for n in (1, 2))])
def test_a_worker_keeps_the_order_of_many_lanes_in_a_small_table(monkeypatch, seed):
    monkeypatch.setattr(table, "MAX_CANDIDATES", 12)
    world, chance, tasks = World(), random.Random(seed), []
    queue = world.queue()
    for _ in range(200):
        ttl = chance.choice([None, timedelta(days=1), timedelta(days=9)])
        task_type = chance.choice(["ok", "email"])
        tasks.append(queue.submit(task_type, priority=chance.randint(-2, 2), ttl=ttl))
        world.clock.advance(chance.choice([0.001, 20]))

    work(world.worker(threads=1))

    assert world.runs == [task.id for task in sorted(tasks, key=lambda task: -task.priority)]


def test_on_sqlite_a_write_wakes_an_idle_worker_and_nothing_else_does(tmp_path):
    calls = []

    class Watched(SqliteStore):
        def revision(self):
            calls.append("revision")
            return super().revision()

        def list(self, prefix, **options):
            calls.append(prefix)
            return super().list(prefix, **options)

    never = timedelta(hours=1)
    with Queue(Watched(tmp_path / "q.db")) as queue, connect(path=tmp_path / "q.db") as other:
        worker = Worker(queue, poll_max=never, lease=never)
        worker.task("job")(lambda input: input)
        thread = threading.Thread(target=worker.run)
        thread.start()
        try:
            for number in range(2):
                wait_until(lambda: calls[-15:] == ["revision"] * 15)
                assert other.wait(other.submit("job", number).id, timeout=30).output == number
        finally:
            worker.stop()
            thread.join(30)


def _beyond_older_keys(seek, after, since, until):
    found, entry = seek(after, since, until), keys.parse_entry(after)
    leaves_shard = found and entry and entry.micros is not None and entry.position > until
    return f"{found[:-1]}g" if leaves_shard else found


PLANTED_FAULTS = [
    caught(
        "a seek skips the keys of older formats",
        keys.next_list_after_key,
        _beyond_older_keys,
        test_seeking_misses_no_entry_of_either_format,
    ),
]


@pytest.mark.parametrize("fault", PLANTED_FAULTS)
def test_a_planted_fault_is_found(request, fault, memory_store):
    fault.assert_fails_its_test(request, store=memory_store)
