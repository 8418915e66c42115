"""In a bucket of any age, lists are quick and complete."""

import logging
import random
from contextlib import suppress
from datetime import timedelta
from functools import cache

import pytest
from attrs import evolve

from buquet import (
    BuquetError,
    PermanentError,
    RescheduleError,
    RetryPolicy,
    StoreUnavailable,
    Sweeper,
    Worker,
)
from buquet.cli.commands.live import ChangeFeed, RequestBudget
from buquet.client.query import candidates
from buquet.client.query.candidates import SMALL_BUCKET_PAGES
from buquet.client.query.report import report_on
from buquet.core import keys
from buquet.store import journal, walk
from buquet.worker.liveness.registration import first_record
from tests.dashboard.browser import ids_on, open_page
from tests.support.bucket import Bucket, assert_same_tasks
from tests.support.helpers import PAGE, shrink_pages

pytestmark = pytest.mark.long

HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
FINAL = ["completed", "failed", "cancelled", "expired", "archived"]


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    shrink_pages(monkeypatch)
    monkeypatch.setattr(candidates, "SMALL_BUCKET_PAGES", 0)  # every bucket counts as large


@pytest.fixture(params=["small bucket", "large bucket"])
def is_small(request, monkeypatch):
    if request.param == "small bucket":
        monkeypatch.setattr(candidates, "SMALL_BUCKET_PAGES", SMALL_BUCKET_PAGES)
    return request.param == "small bucket"


@pytest.fixture
def bucket():
    return Bucket()


def handle(input):
    if input == "fail":
        raise PermanentError("no")
    if input == "retry":
        raise ValueError("again")
    if input == "reschedule":
        raise RescheduleError(30)


def drain(queue):
    worker = Worker(queue, check=False)
    for task_type in ("mail", "sms"):
        worker.task(task_type)(handle)
    worker.drain()
    return worker


def work_for(bucket, hours, **view):
    """Run a task or two every hour. A sweep from cron expires some, and some are cancelled."""
    with bucket.queue(**view) as queue:
        for hour in range(hours):
            bucket.clock.advance(minutes=59, seconds=57)
            queue.submit("mail", "fail" if hour % 4 == 0 else None, headers={"user": str(hour % 3)})
            if hour % 2:
                queue.submit("sms")
            drain(queue)
            bucket.clock.advance(seconds=1.5)
            if hour % 4 == 1:
                queue.cancel(queue.submit("mail", delay=600).id)
            if hour % 4 == 2:
                queue.submit("fax", ttl=1)
            bucket.clock.advance(seconds=1.5)
            if hour % 4 == 2:
                with bucket.queue(**view) as cron:
                    Sweeper(cron, threads=1).sweep_once()


@cache
def aged(days):
    """Return a bucket with some unfinished tasks. Tests must not change it."""
    bucket = Bucket()
    work_for(bucket, 24 * days)
    queue = bucket.queue()
    for _ in range(25):
        queue.submit("fax")
        queue.submit("mail", delay=DAY)
        bucket.clock.advance(seconds=2)
    return bucket


def assert_same_requests(ask):
    young, old = (ask(aged(days)).total() for days in (10, 100))
    assert abs(old - young) <= 2
    return old


@pytest.mark.parametrize(
    "filters",
    [
        {},
        *({"status": status} for status in ("pending", "running", *FINAL[:-1])),
        {"task_type": "sms"},
        {"task_type": "mail", "status": "completed"},
    ],
    ids=str,
)
def test_listing_latest_50_costs_the_same_at_any_bucket_age(filters):
    assert assert_same_requests(lambda bucket: bucket.assert_list(limit=50, **filters)) <= 200


@pytest.mark.parametrize(
    "filters",
    [
        {},
        {"status": "completed"},
        {"status": "archived"},
        {"status": FINAL, "with_headers": {"user": "1"}},
        {"task_type": "rare"},
        {"error": "no"},
        {"retrying": True},
    ],
    ids=str,
)
def test_a_filter_with_since_takes_the_same_requests_at_any_age(filters):
    assert_same_requests(
        lambda bucket: bucket.assert_list(since=bucket.clock.now() - DAY, **filters)
    )


def test_a_report_of_a_day_takes_the_same_requests_at_any_age():
    def report(bucket):
        queue, now = bucket.queue(), bucket.clock.now()
        wanted = queue.inspector.select({"since": now - DAY})
        _, estimate = queue.inspector.estimate_list(wanted)
        found = report_on(queue.inspector.tasks(wanted), now)
        stored = report_on(bucket.stored(since=now - DAY), now)
        assert {name: each.tasks for name, each in found.items()} == {
            name: each.tasks for name, each in stored.items()
        }
        assert estimate["list"] < 5
        return queue.store.requests

    assert_same_requests(report)


@pytest.mark.parametrize(
    ("query", "filters"),
    [("", {}), ("?status=completed", {"status": "completed"}), ("?type=sms", {"task_type": "sms"})],
)
def test_the_lists_of_the_dashboard_take_the_same_requests_at_any_age(query, filters):
    def open_list(bucket):
        queue = bucket.queue()
        page = open_page(queue, f"/tasks{query}")
        requests = queue.store.requests.copy()
        assert_same_tasks([queue.get(each) for each in ids_on(page)], bucket.stored(**filters), 50)
        assert "Search further" not in page.text
        return requests

    assert_same_requests(open_list)


@cache
def after_repeats(minutes):
    """Return a bucket in which tasks have retried, rescheduled, debounced and recurred."""
    bucket = Bucket()
    work_for(bucket, 60)
    with bucket.queue() as queue:
        queue.submit("mail", "retry", max_retries=1000, retry_policy=RetryPolicy(30, factor=1))
        queue.submit("mail", "reschedule")
        for minute in range(minutes):
            queue.submit("mail", minute, unique="index", on_conflict="debounce", delay=HOUR)
            for key in "ab":
                queue.submit("sms", unique=key)
            drain(queue)
            bucket.clock.advance(minutes=1)
    return bucket


@pytest.mark.usefixtures("is_small")
@pytest.mark.parametrize("filters", [{}, {"status": "completed"}, {"task_type": "mail"}], ids=str)
def test_ten_times_more_history_adds_few_list_requests(filters):
    young, old = after_repeats(15), after_repeats(150)
    for more in ({"limit": 50}, {"since": young.clock.now() - 5 * HOUR}):
        requests = [bucket.assert_list(**filters, **more).total() for bucket in (young, old)]
        assert requests[1] <= requests[0] + 3


@pytest.mark.usefixtures("is_small")
def test_past_changes_leave_the_first_page_of_the_dashboard_full():
    assert len(ids_on(open_page(after_repeats(150).queue(), "/tasks?status=completed"))) == 50


@pytest.mark.parametrize("is_small", ["small bucket"], indirect=True)
@pytest.mark.usefixtures("is_small")
def test_in_a_small_bucket_a_list_takes_few_requests_more_than_without_a_journal(bucket):
    work_for(bucket, 130)
    bucket.queue().submit_many([("fax", None)] * 90, batch_size=1)

    for filters in ({}, {"status": "completed"}, {"status": "pending"}, {"task_type": "rare"}):
        for more in ({}, {"limit": 50}, {"since": bucket.clock.now() - DAY}):
            plain_walk = bucket.assert_list(view={"keeps_journal": False}, **filters, **more)
            assert bucket.assert_list(**filters, **more).total() <= plain_walk.total() + 25
    assert bucket.assert_list(status="running").total() < 10


@pytest.mark.parametrize("is_small", ["small bucket"], indirect=True)
@pytest.mark.usefixtures("is_small")
def test_many_retrying_tasks_leave_the_page_of_completed_ones_full(bucket):
    work_for(bucket, 50)
    with bucket.queue() as queue:
        queue.submit_many([("mail", "retry")] * 95, batch_size=1, retry_policy=RetryPolicy(600))
        drain(queue)

    assert len(ids_on(open_page(bucket.queue(), "/tasks?status=completed"))) == 50


def follow(queue, since, between_polls=()):
    """Return the changes that `tail` shows, while each of some acts comes between two polls."""
    acts = iter(between_polls)

    def wait(seconds):
        if seconds < 2:
            return False
        act = next(acts, None)
        if act:
            queue.store.clock.advance(seconds=2)
            act()
            queue.store.clock.advance(seconds=2)
        return act is None

    budget = RequestBudget(queue.store.clock, wait)
    feed = ChangeFeed(queue, budget, queue.inspector.select({}), since)
    return [(task.id, revision.event) for task, revision in feed]


def changes_since(bucket, since):
    return [
        (task.id, revision.event)
        for task in bucket.stored(since=since)
        for revision in task.history
        if revision.at >= since
    ]


def test_tail_takes_the_same_requests_at_any_age():
    def tail(bucket):
        queue, since = bucket.queue(), bucket.clock.now() - 3 * HOUR
        assert sorted(follow(queue, since)) == sorted(changes_since(bucket, since))
        return queue.store.requests

    assert_same_requests(tail)


def test_tail_shows_each_kind_of_change_with_the_next_poll(bucket):
    work_for(bucket, 80)
    queue, site = bucket.queue(), bucket.queue()
    delayed = site.submit_many([("mail", None)] * 2, delay=DAY)
    [failed, *_] = site.list("failed")
    bucket.clock.advance(minutes=1)
    since = bucket.clock.now()
    running = []

    def claim():
        worker = Worker(bucket.queue(), check=False)
        task = site.submit("mail")
        bucket.clock.advance(seconds=5)

        @worker.task("mail")
        def look_meanwhile(_input):
            bucket.clock.advance(seconds=5)
            running.extend(follow(bucket.queue(), since=task.created_at + timedelta(seconds=4)))

        worker.drain()
        assert running == [(task.id, "claimed")]

    acts = [claim, lambda: site.cancel(delayed[0].id), lambda: site.archive(failed.id)]

    assert sorted(follow(queue, since, acts)) == sorted(changes_since(bucket, since))


def test_tail_includes_changes_by_short_lived_old_version_worker(bucket):
    work_for(bucket, 80)
    since = bucket.clock.now()
    acts = [lambda: None, lambda: run_as_0_6(bucket, "stops"), *[lambda: None] * 9]

    assert sorted(follow(bucket.queue(), since, acts)) == sorted(changes_since(bucket, since))


# --- whoever ends a task, and however


def act_at_random(queue, chance, task_id):
    """Submit, run or change tasks in some way. Return the tasks that are new."""
    task_type = chance.choice(["mail", "mail", "sms", "fax"])
    options = {
        "delay": chance.choice([None, None, 30, 9000]),
        "ttl": chance.choice([None, None, 20]),
        "retry_policy": RetryPolicy(chance.choice([5, 9000])),
    }
    inputs = chance.choices([None, None, "fail", "retry", "reschedule"], k=chance.choice([1, 1, 4]))
    changes = ["cancel", "archive", "replay", "resubmit"]
    match chance.choice(["submit", "submit", "unique", "drain", "sweep", "schedule", *changes]):
        case "submit":
            return queue.submit_many([(task_type, each) for each in inputs], **options)
        case "unique":
            options["on_conflict"] = chance.choice(["raise", "debounce"])
            options["idempotency_scope"] = "all types"
            return [queue.submit(task_type, unique=chance.choice("ab"), **options)]
        case "drain":
            drain(queue)
        case "sweep":
            Sweeper(queue, threads=1).sweep_once()
        case "schedule":
            queue.schedules.save("tick", "sms", every=chance.choice([200, 300]))
        case change:
            return [getattr(queue, change)(task_id)]
    return []


def play(bucket, chance):
    """Change tasks in every way. Half of the processes die before they delete their entries."""
    task_ids = []
    for _ in range(60):
        queue = bucket.queue()
        with suppress(BuquetError):  # not every task allows every change
            tasks = act_at_random(queue, chance, chance.choice(task_ids or ["none"]))
            task_ids += [task.id for task in tasks]
        if chance.random() < 0.5:
            queue.close()
        bucket.clock.advance(seconds=chance.choice([0.3, 3, 70]))


@pytest.mark.each_value_once
@pytest.mark.usefixtures("is_small")
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("scheduled", [0, 60], ids=["small index", "large index"])
def test_lists_are_complete_and_in_order_whoever_has_changed_the_tasks(bucket, seed, scheduled):
    chance = random.Random(seed)
    work_for(bucket, 3)
    bucket.queue().submit_many([("mail", None)] * scheduled, batch_size=1, delay=DAY)
    bucket.clock.advance(minutes=5)
    begun = bucket.clock.now()

    play(bucket, chance)

    since = begun + (bucket.clock.now() - begun) * chance.random()
    for filters in ({}, {"status": "completed"}, {"status": FINAL}, {"task_type": "sms"}):
        bucket.assert_list(**filters)
        bucket.assert_list(**filters, since=since)
    bucket.assert_list(status="pending", since=since)
    bucket.assert_list(status="archived", since=since)
    for filters in ({"retrying": True}, {"status": "pending", "due_after": bucket.clock.now()}):
        listed_ids = sorted(task.id for task in bucket.queue().list(**filters))
        assert listed_ids == sorted(task.id for task in bucket.stored(**filters))


@pytest.mark.each_value_once
@pytest.mark.usefixtures("is_small")
@pytest.mark.parametrize(
    ("input", "filters"),
    [("retry", {"status": "pending"}), ("retry", {}), (None, {})],
    ids=["pending", "retried", "completed"],
)
@pytest.mark.parametrize("has_since", [False, True])
def test_a_list_has_the_tasks_that_change_in_the_middle_of_a_backlog_meanwhile(
    bucket, monkeypatch, input, filters, has_since
):
    monkeypatch.setattr(candidates, "RECENT_TASKS_TO_LIST", 12)
    work_for(bucket, 3)
    filters = filters | ({"since": bucket.clock.now()} if has_since else {})
    queue = bucket.queue()
    for task_type, count in (("fax", PAGE + 10), ("mail", 5), ("fax", 80)):
        for _ in range(count):
            queue.submit(task_type, input, retry_policy=RetryPolicy(9000))
        bucket.clock.advance(minutes=3)
    queue.submit("fax")
    expected = {task.id for task in bucket.stored(**filters)}

    tasks = bucket.queue().list(**filters)
    listed = {next(tasks).id}
    bucket.clock.advance(seconds=2)
    with queue:
        drain(queue)
    listed |= {task.id for task in tasks}

    assert listed >= expected


# --- processes that write no records


def run_as_0_6(bucket, end):
    """Let a worker run a task without a record, and then stop, die or go on."""
    with bucket.queue(keeps_journal=False) as queue:
        queue.submit("mail")
        worker = drain(queue)
        record = first_record(queue, worker.settings, worker._registry)
        if end == "stops":
            queue.store.put(keys.STOPPED_WORKERS, b"{}")
        else:
            lease = timedelta(days=9) if end == "lives" else timedelta(minutes=1)
            queue.ledger.workers.write(evolve(record, lease_expires_at=queue.now() + lease), None)


def assert_recent_lists(bucket, since):
    bucket.assert_list(limit=50)
    bucket.assert_list(status="completed", since=since)


@pytest.mark.parametrize("end", ["stops", "dies", "lives"])
def test_no_task_of_an_old_worker_is_missing(bucket, end):
    work_for(bucket, 80)
    since = bucket.clock.now() - 2 * HOUR

    run_as_0_6(bucket, end)
    assert_recent_lists(bucket, since)

    work_for(bucket, 30)  # in which sweeps delete the record of a dead worker
    assert len(bucket.queue().workers()) == (end == "lives")
    assert_recent_lists(bucket, since)
    is_quick = bucket.assert_list(limit=20)["list"] < 5
    assert is_quick == (end != "lives")


def test_no_task_from_before_the_upgrade_is_missing(bucket):
    work_for(bucket, 80, keeps_journal=False)
    since = bucket.clock.now() - 2 * HOUR
    assert_recent_lists(bucket, since)

    work_for(bucket, 3)

    assert_recent_lists(bucket, since)


def test_the_first_page_of_the_dashboard_is_full_just_after_the_upgrade(bucket):
    work_for(bucket, 130, keeps_journal=False)
    work_for(bucket, 15)
    queue = bucket.queue()

    page = open_page(queue, "/tasks")

    assert_same_tasks([queue.get(each) for each in ids_on(page)], bucket.stored(), 50)
    assert "Only part of this queue was searched" not in page.text


def test_full_sweep_moves_journal_start_only_if_records_are_missing(bucket):
    work_for(bucket, 5)
    since, start = bucket.clock.now(), journal.read_start(bucket.store)
    work_for(bucket, 5)
    bucket.sweeper().sweep_once(full=True)
    assert journal.read_start(bucket.store) == start

    # As if another tool had copied the journal of a live bucket before its batches.
    bucket.store.delete([record.key for record in records(bucket) if record.at > since])
    bucket.sweeper().sweep_once(full=True)

    assert_recent_lists(bucket, since)


def test_a_process_that_may_not_write_records_warns_once_and_hides_nothing(bucket, caplog):
    work_for(bucket, 80)
    since = bucket.clock.now() - 2 * HOUR
    queue = bucket.queue(denied="journal/")

    for _ in range(5):
        queue.submit("mail")
        drain(queue)
        bucket.clock.advance(minutes=25)
    queue.archive(next(queue.list("failed")).id)

    assert [each.levelno for each in caplog.records if each.name == journal.__name__] == [
        logging.WARNING
    ]
    assert not bucket.ready()
    work_for(bucket, 3)
    assert_recent_lists(bucket, since)
    bucket.assert_list(status="archived", since=since)


def test_a_process_that_may_not_read_the_journal_lists_and_prunes_without_it(bucket, caplog):
    work_for(bucket, 80)

    bucket.assert_list(limit=50, view={"denied": "journal/"})

    assert "The journal can't be read" in caplog.text
    assert bucket.queue(denied="journal/").prune(older_than=DAY).tasks


@pytest.mark.parametrize("keeps_journal", [True, False], ids=["0.7", "0.6"])
def test_no_task_of_a_copy_is_missing(bucket, keeps_journal):
    source = Bucket(bucket.clock)
    source.chance.seed(2)
    work_for(bucket, 3)
    since = bucket.clock.now()
    work_for(source, 20)
    work_for(bucket, 3)
    before = bucket.state()

    source.queue().copy_to(bucket.queue(keeps_journal=keeps_journal), dry_run=True)
    assert bucket.state() == before
    source.queue().copy_to(bucket.queue(keeps_journal=keeps_journal))

    assert_recent_lists(bucket, since)
    work_for(bucket, 3)
    assert_recent_lists(bucket, since)


def test_records_that_are_written_late_leave_a_list_in_order(bucket):
    work_for(bucket, 3)
    dead = bucket.queue()
    for task in dead.submit_many([("mail", None)] * 80, batch_size=1):
        dead.cancel(task.id)
    bucket.clock.advance(minutes=10)
    bucket.queue().submit_many([("fax", None)] * 10, batch_size=1)
    bucket.clock.advance(seconds=5)
    drain(bucket.queue())

    bucket.assert_list(limit=10)


def test_lists_of_a_large_copy_are_complete_and_a_short_one_reads_few_batches(bucket):
    source = Bucket(bucket.clock)
    since = bucket.clock.now() + DAY
    work_for(source, 120)
    bucket.clock.advance(minutes=5)
    source.queue().copy_to(bucket.queue())
    queue = bucket.queue()

    assert len(list(queue.list(limit=20))) == 20
    assert queue.store.requests["get"] < 100 < len(bucket.batches()) / 2
    for filters in ({}, {"status": "completed", "since": since}):
        listed_ids = sorted(task.id for task in queue.list(**filters))
        assert listed_ids == sorted(task.id for task in bucket.stored(**filters))


# --- the records


def records(bucket):
    return [journal.parse_record_key(each.key) for each in walk(bucket.store, journal.JOURNAL)]


@pytest.mark.parametrize("body", [b"", b"\xff\x00", b"ready/x\nready/y", "half", None], ids=repr)
def test_a_damaged_record_stops_no_list_and_hides_nothing(bucket, caplog, monkeypatch, body):
    work_for(bucket, 80)
    record = next(each for each in records(bucket)[3:] if each.entry_count > 1)
    if body is None:  # pruned between the listing and the read
        get = bucket.store.get
        monkeypatch.setattr(
            bucket.store, "get", lambda key, **more: None if key == record.key else get(key, **more)
        )
    else:
        half = bucket.store.get(record.key).body.split(b"\n")[0]
        bucket.store.put(record.key, half if body == "half" else body)

    assert_recent_lists(bucket, record.at - HOUR)

    assert record.key in caplog.text
    since = record.at - HOUR
    assert set(follow(bucket.queue(), since)) == set(changes_since(bucket, since))


@pytest.mark.parametrize(
    "name", ["", "0.txt", "notes.txt", f"{0:014d}_1_x", f"{0:014d}_1_ready~x", f"{10**14 - 1}_2_x"]
)
def test_a_foreign_object_in_the_journal_stops_no_list_or_prune(bucket, name):
    work_for(bucket, 30)
    bucket.store.put(journal.JOURNAL + name, b"hello")

    assert_recent_lists(bucket, bucket.clock.now() - 5 * HOUR)

    assert bucket.queue().prune(older_than=DAY).tasks


@pytest.mark.parametrize("start", [None, b"", b"2020-01-01", b"\xff"], ids=repr)
def test_without_a_readable_start_the_journal_is_not_relied_on(bucket, start):
    work_for(bucket, 5)
    since = bucket.clock.now() - 2 * HOUR
    work_for(bucket, 5, keeps_journal=False)
    bucket.store.delete([journal.START_KEY])
    if start is not None:
        bucket.store.put(journal.START_KEY, start)
    assert_recent_lists(bucket, since)

    work_for(bucket, 2)

    assert_recent_lists(bucket, since)


def test_records_that_a_lifecycle_rule_has_deleted_hide_nothing(bucket):
    work_for(bucket, 80)
    bucket.store.delete([record.key for record in records(bucket)[10:]])

    assert_recent_lists(bucket, bucket.clock.now() - DAY)


@pytest.mark.parametrize("by", ["command", "sweeper"])
def test_a_prune_leaves_no_older_record_and_hides_no_task_that_it_keeps(bucket, by, monkeypatch):
    monkeypatch.setattr("buquet.client.prune.KEYS_EXAMINED_PER_SWEEP", PAGE)  # fewer than all
    work_for(bucket, 80)
    cutoff = bucket.clock.now() - DAY
    young = [record for record in records(bucket) if record.at > cutoff]
    bucket.queue().prune(older_than=DAY, dry_run=True)
    assert records(bucket) != young

    if by == "command":
        bucket.queue().prune(older_than=DAY, status="failed")
    else:
        Sweeper(bucket.queue(), threads=1, prune_after=DAY).sweep_once()

    assert [record for record in records(bucket) if record.at <= young[0].at] == young
    assert_recent_lists(bucket, cutoff - DAY)


def test_a_long_journal_is_pruned_over_several_sweeps(bucket, monkeypatch):
    monkeypatch.setattr("buquet.client.prune.PAGE", 2)
    work_for(bucket, 8)
    bucket.clock.advance(days=2)
    record_count = len(records(bucket))
    queue = bucket.queue()
    delete = queue.store.delete

    def delete_slowly(keys):
        bucket.clock.advance(seconds=10)
        delete(keys)

    monkeypatch.setattr(queue.store, "delete", delete_slowly)
    sweeper = Sweeper(queue, threads=1, prune_after=DAY)

    assert sweeper.sweep_once().pruned
    assert len(records(bucket)) == record_count - 4 > 0

    for _ in range(record_count // 4):
        sweeper.sweep_once()
    assert not records(bucket)


@pytest.mark.parametrize(
    ("status", "count", "delay"),
    [("pending", 15, DAY), ("pending", 60, DAY), ("pending", 15, None), ("running", 15, None)],
)
@pytest.mark.usefixtures("is_small")
def test_a_list_of_few_unfinished_tasks_does_not_list_finished_batches(
    bucket, status, count, delay, monkeypatch
):
    work_for(bucket, 2)
    queue = bucket.queue()
    queue.submit_many([("fax", None)] * count, batch_size=1, delay=delay)
    prefixes = set()
    list_keys = queue.store.list

    def note_prefix(prefix, **options):
        prefixes.add(prefix)
        return list_keys(prefix, **options)

    monkeypatch.setattr(queue.store, "list", note_prefix)

    assert_same_tasks(list(queue.list(status)), bucket.stored(status=status))
    assert keys.BATCHES not in prefixes


def test_the_journal_holds_no_input_or_header(bucket):
    with bucket.queue() as queue:
        queue.submit_many([("mail", "secret")] * 2, batch_size=1, headers={"user": "secret"})
        task = queue.submit("sms", "secret", unique="secret")
        drain(queue)
        queue.archive(task.id)

    stored = [(record.key, bucket.store.get(record.key).body) for record in records(bucket)]
    assert len(stored) == 2
    assert "secret" not in str(stored)


def test_failed_journal_write_keeps_entry_but_not_forgotten_input(bucket, monkeypatch):
    def refuse_records(key, *rest, **options):
        if key.startswith(journal.JOURNAL):
            raise StoreUnavailable("The store is down.")
        return put(key, *rest, **options)

    put = bucket.store.put
    queue = bucket.queue()
    task = queue.submit("ok", "x" * 70_000, forget_input="ended")
    with monkeypatch.context() as patch:
        patch.setattr(bucket.store, "put", refuse_records)
        bucket.worker(queue).drain()
    assert (len(bucket.ready()), bucket.store.list(keys.PAYLOADS)[1:]) == (1, [])

    bucket.worker().drain()

    assert (queue.get(task.id).status, bucket.runs) == ("completed", [task.id])
    assert (bucket.ready(), len(records(bucket))) == ([], 1)


def test_an_entry_with_the_longest_names_makes_a_record_that_fits_a_file_system(bucket):
    with bucket.queue() as queue:
        task = queue.cancel(queue.submit("t" * 128, ttl=DAY, priority=-100).id)

    [record] = records(bucket)
    assert len(record.key) <= 255
    assert keys.parse_entry(*journal.read_entries(bucket.store, record)).batch_id == task.batch_id


@pytest.mark.parametrize("count", [400, 449])
def test_a_script_that_cancels_and_exits_without_closing_leaves_no_tasks_to_count(count):
    bucket = Bucket()
    script = bucket.queue()
    for task in [script.submit("mail", delay=3600) for _ in range(count)]:
        script.cancel(task.id)

    assert not bucket.queue().stats().unfinished
