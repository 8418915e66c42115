"""Groups of commits, on a real server."""

import random
from collections import Counter
from datetime import UTC, datetime, timedelta

import psycopg
import pytest

from buquet import Queue, StoreError, StoreUnavailable, Sweeper, Worker, connect
from buquet.contrib.postgres import PostgresStore
from buquet.store import Conflict, bucket, groups, journal, open_store
from buquet.store.abilities import NO_ABILITIES, abilities_of
from buquet.store.patience import without_retries
from buquet.store.postgres.connection import Connection
from buquet.store.postgres.writes import GROUP
from buquet.testing import FakeClock, FaultyStore
from buquet.testing.conformance import at_once, new_change
from tests.support.helpers import wait_until


@pytest.fixture
def requests():
    return []


@pytest.fixture
def queue(url, requests):
    with Queue(open_store(url, on_request=requests.append)) as queue:
        queue.store.put("unrelated", b"")
        requests.clear()
        yield queue


def keys_under(store, prefix):
    return [each.key for each in store.list(prefix)]


def run_backlog(queue, count):
    """Run separately submitted tasks in a burst. Return their runs and their hook calls."""
    worker = Worker(queue, check=False)
    runs = []
    hook_calls = []
    worker.task("mail")(runs.append)
    worker.on_success(lambda task, *_: hook_calls.append(task.input))
    for number in range(count):
        queue.submit("mail", number)
    worker.run(burst=True)
    return sorted(runs), sorted(hook_calls)


def test_only_the_winners_of_a_group_change_their_entries(store):
    etag = store.put("tasks/same", b"old")
    store.put("tasks/changed", b"old")
    store.put("tasks/taken", b"old")
    conditions = {"same": etag, "changed": etag, "gone": etag, "taken": None, "new": None}
    changes = []
    for name, if_match in conditions.items():
        store.put(f"ready/{name}", b"")
        entries = {"add": (f"ended/{name}",), "drop": (f"ready/{name}",)}
        changes.append(new_change(store, f"tasks/{name}", if_match=if_match, **entries))

    answers = store.commit_many(changes)

    assert answers[1:4] == [Conflict()] * 3
    assert [answers[0], answers[4]] == [store.get("tasks/same").etag, store.get("tasks/new").etag]
    assert store.get("tasks/gone") is None
    assert store.get("tasks/taken").body == store.get("tasks/changed").body == b"old"
    assert keys_under(store, "ended/") == ["ended/new", "ended/same"]
    assert keys_under(store, "ready/") == ["ready/changed", "ready/gone", "ready/taken"]
    [record] = map(journal.parse_record_key, keys_under(store, "journal/"))
    assert {"ready/new", "ready/same"} <= set(journal.read_entries(store, record))
    assert journal.read_start(store)


@pytest.mark.parametrize(
    "rival", ["DELETE FROM buquet_queue.buquet", "UPDATE buquet_queue.buquet SET etag = 'rival'"]
)
def test_a_group_loses_to_a_write_that_it_had_to_wait_for(postgres, url, store, rival):
    change = new_change(store, "a", if_match=store.put("a", b""), add=("entry",))
    waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted"

    def finish_rival():
        wait_until(lambda: postgres.run(url, waiting) == "1")
        admin.commit()

    with psycopg.connect(url) as admin:
        admin.execute(rival)
        answers = at_once(lambda n: finish_rival() if n else store.commit(change), threads=2)

    assert answers[0] == Conflict()
    assert store.get("entry") is None


def test_racing_groups_of_inserts_and_updates_do_not_deadlock(url, store):
    def race(number):
        own = open_store(f"{url}?application_name=racer{number}", on_request=tries.append)
        chance = random.Random(number)
        for turn in range(30):
            keys = chance.sample(
                [f"{each % 7}/{each}" for each in range(turn * 9, turn * 9 + 60)], 40
            )
            etags = {key: stored.etag for key, stored in own.get_many(keys).items()}
            own.commit_many([new_change(own, key, if_match=etags.get(key)) for key in keys])

    tries = []

    at_once(race, threads=4)

    assert tries.count("put") == 4 * 30  # a deadlock's victim would try again


@pytest.mark.parametrize(
    ("count", "size", "statements"),
    [(100, 10, 1), (101, 10, 2), (6, groups.MAX_GROUP_BYTES // 2, 3)],
)
def test_groups_are_bounded_by_count_and_size(store, requests, count, size, statements):
    store.commit_many([new_change(store, f"a/{n}", body=bytes(size)) for n in range(count)])

    assert len(requests) == statements
    assert len(store.list("a/")) == count


@pytest.mark.parametrize("trouble", ["constraint", "lock"])
def test_one_refused_change_does_not_fail_its_group(postgres, url, store, trouble, monkeypatch):
    changes = [new_change(store, key, if_match=store.put(key, b"")) for key in "abcd"]
    if trouble == "constraint":
        postgres.run(url, "ALTER TABLE buquet_queue.buquet ADD CHECK (key <> 'b') NOT VALID")
    monkeypatch.setattr(bucket, "READ_TIMEOUT_SECONDS", 2)

    with psycopg.connect(url) as admin:
        if trouble == "lock":
            admin.execute("SELECT FROM buquet_queue.buquet WHERE key = 'b' FOR UPDATE")
        answers = without_retries(lambda: store.commit_many(changes))

    assert isinstance(answers.pop(1), StoreError)
    assert answers == [store.get(key).etag for key in "acd"]


def test_an_outage_is_not_tried_again_for_each_change(postgres, url, store, requests):
    postgres.run(
        url,
        """CREATE FUNCTION no_space() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN RAISE disk_full; END';
        CREATE TRIGGER no_space BEFORE INSERT ON buquet_queue.buquet EXECUTE FUNCTION no_space()""",
    )
    changes = [new_change(store, str(number)) for number in range(250)]

    answers = without_retries(lambda: store.commit_many(changes))

    assert Counter(map(type, answers)) == {StoreUnavailable: 250}
    assert len(requests) == 3


def test_a_backlog_takes_less_than_a_statement_per_task(queue, requests):
    runs, _ = run_backlog(queue, 300)

    assert runs == list(range(300))
    assert len(requests) < 2 * 300  # with the submits


def test_groups_whose_responses_are_lost_run_each_task_and_hook_once(queue, monkeypatch):
    run = Connection.run
    lost_sizes = []

    def lose_response(connection, statement, *timeouts):
        response = run(connection, statement, *timeouts)
        if statement.query.startswith(GROUP[:10]):
            lost_sizes.append(len(response.rows))
            raise TimeoutError
        return response

    monkeypatch.setattr(Connection, "run", lose_response)

    runs, hook_calls = run_backlog(queue, 100)

    assert runs == hook_calls == list(range(100))
    assert max(lost_sizes) > 10


def test_a_subclass_sees_all_requests_of_its_commits(url):
    class Prefixed(PostgresStore):
        def put(self, key, body, **conditions):
            return super().put(key, b"!" + body, **conditions)

        def get(self, key, **options):
            stored = super().get(key, **options)
            return stored and type(stored)(stored.body[1:], stored.etag)

    with Queue(Prefixed(url)) as queue:
        runs, _ = run_backlog(queue, 30)

        assert runs == sorted(task.input for task in queue.list()) == list(range(30))


def test_a_wrapper_is_neither_local_nor_bypassed(store):
    assert abilities_of(FaultyStore(store)) == NO_ABILITIES


@pytest.fixture
def last_month():
    return FakeClock(datetime.now(UTC) - timedelta(days=30))


def test_copied_tasks_are_listed_and_pruned_by_their_own_times(queue, last_month):
    source = connect("memory:", clock=last_month)
    for number in range(230):
        source.cancel(source.submit("mail", number).id)
        last_month.advance(600)

    source.copy_to(queue)

    assert [task.input for task in queue.list(limit=50)] == list(range(229, 179, -1))
    assert queue.prune(older_than=timedelta(days=7)).tasks == 230


def test_a_sweep_expires_an_overdue_backlog_in_groups(queue, requests, last_month):
    source = connect("memory:", clock=last_month)
    for _ in range(600):
        source.submit("mail", ttl=1)
    source.copy_to(queue)
    requests.clear()

    report = Sweeper(queue).sweep_once()

    assert report.expired == 600
    assert len(requests) < 100
