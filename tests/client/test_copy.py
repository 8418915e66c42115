"""A copy brings all that the source has changed, and undoes nothing that the target has done."""

import json
import random
from collections import Counter
from datetime import timedelta
from unittest import mock

import pytest
from attrs import evolve

from buquet import (
    ConfigurationError,
    CopyReport,
    Limit,
    Queue,
    StoreUnclear,
    StoreUnsuitable,
    Sweeper,
    Worker,
    connect,
)
from buquet.client.copy import passes
from buquet.core import keys
from buquet.store import MemoryStore, walk
from buquet.store.names import url_of
from buquet.store.sqlite import SqliteStore
from buquet.testing import Crash, FakeClock, FaultyStore
from tests.support.helpers import World

LARGE = "x" * 70_000


class Side(World):
    """A store, a queue on it, and the tasks that have run there."""

    def __init__(self, clock, seed):
        super().__init__(clock)
        self.main = self.queue(seed=seed)

    def drain(self):
        self.worker().drain()

    def tasks(self):
        return {task.id: task for task in self.main.list()}


@pytest.fixture
def source(clock):
    return Side(clock, 1)


@pytest.fixture
def target(clock):
    return Side(clock, 2)


@pytest.fixture
def copy(source, target, clock):
    def run(**options):
        clock.advance(minutes=1)
        return source.main.copy_to(target.main, **options)

    return run


def problems(report):
    return evolve(report, objects=0, bytes=0)


def fill(side):
    """Store tasks in most states, and with most features."""
    queue = side.main
    done = queue.submit("ok", LARGE, idempotency_key="charge")
    queue.cancel(queue.submit("ok", "cancelled").id)
    side.drain()
    half = queue.submit_many([("ok", number) for number in range(3)])
    queue.cancel(half[0].id)
    first = queue.submit("ok", LARGE, depends_on=done)
    queue.submit("ok", "join", depends_on=[first, half[1]])
    queue.submit("ok", "later", delay=300)
    queue.submit("ok", LARGE)
    queue.pause("email")


def test_a_copy_has_the_same_tasks_keys_and_pauses_and_the_source_is_only_read(
    source, target, copy
):
    fill(source)
    before = source.state()[1]

    report = copy()

    assert problems(report) == CopyReport()
    assert source.state()[1] == before
    assert target.tasks() == source.tasks()
    assert target.index() == source.index()
    assert target.main.paused() == source.main.paused()
    assert target.main.submit("ok", LARGE, idempotency_key="charge").is_duplicate
    target.finish_all()
    assert Counter(target.statuses().values()) == {"completed": 7, "cancelled": 2}
    assert len(target.runs) == 6


def test_dry_run_writes_nothing_and_predicts_the_copy(source, target, copy, monkeypatch):
    monkeypatch.setattr(passes, "REMOTE_THREADS", 1)  # two threads may both write a dependency
    fill(source)
    source.main.schedules.save("tick", "ok", every=timedelta(minutes=1))

    dry = copy(dry_run=True)

    assert not target.store.list("")
    assert dry == copy()
    written = [each.key for each in walk(target.store, "") if each.key != keys.LAST_COPY]
    assert dry.objects == len(written)


def test_a_second_copy_reads_only_the_changes(source, target, clock):
    for number in range(50):
        source.main.submit("ok", number)
    source.drain()
    changed = [source.main.submit("ok", delay=90), source.main.submit("ok", delay=3600)]
    stores = FaultyStore(source.store), FaultyStore(target.store)
    clock.advance(minutes=1)
    Queue(stores[0]).copy_to(Queue(stores[1]))
    clock.advance(minutes=1)
    source.drain()
    changed[1] = source.main.submit("ok")
    clock.advance(minutes=1)
    for store in stores:
        store.calls.clear()

    report = Queue(stores[0]).copy_to(Queue(stores[1]))

    touched = {call.key for store in stores for call in store.calls if call.op != "list"}
    assert {keys.batch_id_of(key) for key in touched} == {None, *(it.batch_id for it in changed)}
    assert (report.objects, problems(report)) == (2, CopyReport())
    assert (target.tasks(), target.index()) == (source.tasks(), source.index())


def test_a_change_between_the_read_and_the_write_of_a_copy_comes_with_the_next(
    source, target, copy, clock, monkeypatch
):
    tasks = source.main.submit_many([("ok", number) for number in range(3)])
    source.main.cancel(tasks[0].id)
    commit = target.store.commit

    def slow(change):
        if change.key.startswith(keys.BATCHES):
            source.main.cancel(tasks[1].id)
            clock.advance(minutes=1)
            monkeypatch.undo()
        return commit(change)

    monkeypatch.setattr(target.store, "commit", slow)

    assert copy().behind > 0
    assert copy().behind == 0
    assert target.tasks() == source.tasks()


def test_a_copy_of_a_copy_gets_objects_that_have_kept_their_old_times(source, clock, tmp_path):
    tasks = source.main.submit_many([("ok", number) for number in range(3)])
    source.main.cancel(tasks[0].id)
    with Queue(SqliteStore(tmp_path / "queue.db", clock=clock)) as middle:
        last = Queue(MemoryStore(clock))
        source.main.copy_to(middle)
        source.main.cancel(tasks[1].id)
        clock.advance(hours=1)
        middle.copy_to(last)

        source.main.copy_to(middle)
        middle.copy_to(last)

    assert last.get(tasks[1].id).status == "cancelled"


@pytest.mark.long
def test_sqlite_keeps_the_times_so_lists_are_in_order_and_pruning_goes_on(source, clock, tmp_path):
    ids = []
    for number in range(40):
        ids.insert(0, source.main.submit("ok", number).id)
        source.drain()
        clock.advance(hours=1)
    with Queue(SqliteStore(tmp_path / "queue.db", clock=clock)) as target:
        source.main.copy_to(target)

        assert [task.id for task in target.list()] == ids
        assert target.prune(older_than=timedelta(days=1)).tasks == 16


def test_the_targets_own_work_is_reported_and_kept(source, target, copy):
    ran, both = source.main.submit("ok", "ran"), source.main.submit("ok", "both", delay=1)
    copy()
    target.drain()
    own = target.main.submit("ok", "own")
    source.main.cancel(both.id)
    source.main.submit("ok", "theirs", unique="key")
    key = target.main.submit("ok", "ours", unique="key")
    before = target.tasks()

    reports = copy(), copy()

    assert target.tasks() == before
    for report in reports:
        assert report.newer == sorted(keys.batch_key(each.batch_id) for each in (ran, own))
        assert report.conflicts == sorted(keys.batch_key(each.batch_id) for each in (both, key))


def test_a_task_that_the_target_has_run_and_pruned_does_not_come_back(source, target, copy, clock):
    first = source.main.submit("ok")
    source.main.submit("ok", depends_on=first)
    copy()
    target.drain()
    clock.advance(days=2)
    assert target.main.prune(older_than=timedelta(days=1)).tasks == 2

    assert len(copy().conflicts) == 2
    assert target.tasks() == {}


def test_frequent_copies_do_not_bring_back_a_task_either(source, target, copy, clock):
    source.main.submit("ok")
    for _ in range(12):
        copy()
        target.drain()
        clock.advance(hours=6)
        target.main.prune(older_than=timedelta(days=1))

    assert len(target.runs) == 1


def test_an_old_unfinished_task_of_the_target_keeps_its_key(source, target, copy, clock):
    own = target.main.submit("ok", "ours", unique="key")
    clock.advance(days=2)
    source.main.submit("ok", "theirs", unique="key")

    assert copy().conflicts == [keys.batch_key(own.batch_id)]
    assert target.main.get(own.id).input == "ours"


@pytest.mark.parametrize("change", ["displaced", "pruned", "long history", "marked"])
def test_copy_detects_the_newer_side_after_many_changes(source, target, copy, clock, change):
    queue = source.main
    task = queue.submit("ok", unique="key")
    copy()
    if change == "marked":
        queue.submit("ok", depends_on=task)
    elif change == "long history":
        for _ in range(30):
            queue.replay(queue.cancel(task.id).id)
    else:
        source.drain()
        clock.advance(days=2)
        if change == "pruned":
            copy()
            queue.prune(older_than=timedelta(days=1))
        for _ in range(20 if change == "displaced" else 1):
            queue.submit("ok", unique="key")
            source.drain()

    back = target.main.copy_to(queue)

    assert (back.objects, back.conflicts) == (0, [])
    assert keys.batch_key(task.batch_id) in back.newer
    assert problems(copy()) == CopyReport()
    assert target.batches() == source.batches()


def test_a_moved_schedule_runs_once_at_each_of_its_times(source, target, copy, clock):
    start, every = clock.now(), timedelta(minutes=1)
    source.main.schedules.save("tick", "ok", every=every, catch_up="all")
    for side, minutes in ((source, 3), (source, 9), (target, 9)):
        copy()
        for _ in range(minutes):
            clock.advance(minutes=1)
            side.sweeper().sweep_once()
            side.drain()

    due = sorted(target.main.get(each).available_at for each in source.runs + target.runs)
    assert due == [due[0] + every * number for number in range(len(due))]
    assert (due[0] - start, clock.now() - due[-1]) <= (every, every)


def test_pauses_and_schedules_follow_the_side_that_has_changed_them(source, target, copy):
    for name in ("deleted", "changed", "disabled there", "both"):
        source.main.schedules.save(name.replace(" ", "-"), "ok", cron="@yearly")
    source.main.pause("resumed")
    source.main.pause("resumed-there")
    copy()
    source.main.schedules.delete("deleted")
    source.main.schedules.disable("changed")
    source.main.schedules.disable("both")
    source.main.resume("resumed")
    source.main.pause("new")
    source.clock.advance(seconds=1)
    target.main.schedules.disable("disabled-there")
    target.main.schedules.save("both", "ok", cron="@monthly")
    target.main.resume("resumed-there")
    target.main.pause("own")

    report = copy()

    assert {each.name: each.is_enabled for each in target.main.schedules} == {
        "both": True,
        "changed": False,
        "disabled-there": False,
    }
    assert target.main.paused().keys() == {"new", "own"}
    assert report.newer == [
        "pause of own",
        "pause of resumed-there",
        "schedules/disabled-there.json",
    ]
    assert report.deleted == ["pause of resumed", "schedules/deleted.json"]
    assert report.conflicts == copy().conflicts == ["schedules/both.json"]


def test_timed_pause_is_copied_and_ends_without_conflict(source, target, copy):
    source.main.pause("ok", duration=90)
    copy()
    assert target.main.paused() == source.main.paused() != {}

    report = copy()

    assert (target.main.paused(), problems(report)) == ({}, CopyReport())


@pytest.mark.parametrize(
    ("in_source", "in_target", "winner"),
    [
        (900, 0, "source"),
        (None, 0, "source"),
        (None, 900, "source"),
        (1200, 900, "source"),
        (900, 1200, "target"),
        (900, None, "target"),
        (0, 900, "target"),
    ],
)
@pytest.mark.parametrize("copied", [90, 300], ids=["ended", "lasts"])
def test_of_two_changed_pauses_the_longer_wins(
    source, target, copy, copied, in_source, in_target, winner
):
    source.main.pause("ok", duration=copied)
    copy()
    source.clock.advance(minutes=1)
    source.main.pause("ok", duration=in_source)
    target.main.pause("ok", duration=in_target)
    longer = (source if winner == "source" else target).main.paused()

    report = copy()

    assert (target.main.paused(), report.conflicts) == (longer, [])


def test_copy_includes_rate_limit_state_but_not_slots_or_workers(source, target, copy):
    def make_worker(side, handler):
        worker = Worker(side.main, check=False)
        worker.task("rare", limit=Limit("api", rate="1/h", concurrency=1))(handler)
        return worker

    reports = []
    worker = make_worker(source, lambda _: reports.append(copy()))
    source.main.submit("rare")
    source.main.submit("rare")
    worker.drain()

    [limit] = (each.key for each in target.store.list(keys.LIMITS))
    assert b"holders" not in target.store.get(limit).body
    assert target.main.workers() == ()
    make_worker(target, reports.append).drain()
    assert len(reports) == 1


@pytest.mark.long
def test_a_chain_of_dependencies_may_be_longer_than_the_stack(source, target):
    task = source.main.submit("ok")
    for _ in range(1100):
        task = source.main.submit("ok", depends_on=task)
    store = FaultyStore(source.store)
    store.shares_commits = target.store.shares_commits = True  # one thread, so the count is exact

    Queue(store).copy_to(target.main)

    assert target.statuses() == source.statuses()
    assert len(store.calls) < 10 * 1100


@pytest.mark.long
def test_a_copy_that_dies_at_any_request_can_be_used_and_repeated(source, clock):
    fill(source)
    source.store.shares_commits = True
    for number in range(1, 1000):
        used, repeated = Side(clock, 2), Side(clock, 2)
        try:
            for side in (used, repeated):
                store = FaultyStore(side.store)
                store.shares_commits = True
                store.die_after(number)
                with pytest.raises(Crash):
                    source.main.copy_to(Queue(store))
        except pytest.fail.Exception:
            break
        assert used.missing_entries() == set()
        assert all(used.main.get(each).input is not None for each in used.statuses())
        assert all(set(task.depends_on) <= used.statuses().keys() for task in used.main.list())
        assert problems(source.main.copy_to(repeated.main)) == CopyReport()
        assert repeated.tasks() == source.tasks()
    assert 30 < number < 999


def test_an_unclear_write_is_settled_by_reading(source, target, monkeypatch):
    fill(source)
    commit, chance = target.store.commit, random.Random(1)

    def unclear(change):
        if change.key != keys.CONTROL and chance.random() < 0.5:
            if chance.random() < 0.5:
                commit(change)
            raise StoreUnclear("no answer")
        return commit(change)

    monkeypatch.setattr(target.store, "commit", unclear)

    assert problems(source.main.copy_to(target.main)) == CopyReport()
    assert target.tasks() == source.tasks()


def test_corrupt_source_objects_are_reported_and_not_copied(source, target, copy):
    damaged = source.main.submit("ok", unique="key")
    source.main.schedules.save("nightly", "ok", cron="@yearly")
    copy()
    large = source.main.submit("ok", LARGE)
    [payload] = (each.key for each in source.store.list(keys.PAYLOADS))
    source.store.delete([payload])
    broken = [keys.schedule_key("nightly"), keys.batch_key(damaged.batch_id)]
    for key in broken:
        source.store.put(key, b"{")

    assert copy().errors == [payload, *broken]
    assert copy().errors == broken
    assert target.statuses().keys() == {damaged.id, large.id}
    assert [each.name for each in target.main.schedules] == ["nightly"]


def test_a_target_that_ignores_conditions_gets_nothing(source):
    class Careless(MemoryStore):
        def put(self, key, body, **_):
            return super().put(key, body)

    fill(source)
    target = Queue(Careless())

    with pytest.raises(StoreUnsuitable):
        source.main.copy_to(target)
    assert not target.store.list("")


@pytest.mark.no_wine
def test_a_link_to_the_source_is_refused(tmp_path):
    with connect(path=tmp_path / "queue.db") as source:
        source.submit("ok")
        (tmp_path / "link.db").symlink_to(tmp_path / "queue.db")

        with connect(path=tmp_path / "link.db") as target, pytest.raises(ConfigurationError):
            source.copy_to(target)


@pytest.mark.parametrize(
    ("ours", "theirs"), [("shop", "shop/"), ("shop", "shop/backup"), ("", "backup")]
)
def test_a_target_inside_the_source_is_refused_before_any_request(moto, ours, theirs):
    requests = []
    options = {"bucket": moto.bucket, "endpoint_url": moto.endpoint, "on_request": requests.append}
    with (
        connect(prefix=ours, **options) as source,
        connect(prefix=theirs, **options) as target,
        pytest.raises(ConfigurationError, match="lies inside it"),
    ):
        source.copy_to(target)

    assert requests == []


@pytest.mark.long
def test_a_queue_moves_through_any_store_and_back(store, tmp_path):
    with connect(path=tmp_path / "old.db") as old, connect(path=tmp_path / "new.db") as new:
        side = Side(FakeClock(), 1)
        side.store, side.main = old.store, old
        fill(side)
        middle = Queue(store)

        reports = old.copy_to(middle), middle.copy_to(new)

        assert [problems(each) for each in reports] == [CopyReport()] * 2
        assert list(new.list()) == list(old.list())
        assert Sweeper(new).sweep_once(full=True).tidied == 0


def test_a_live_sweeper_expires_copied_tasks(source, target, copy, clock):
    task, sweeper = source.main.submit("ok", ttl=timedelta(minutes=20)), target.sweeper()
    clock.advance(minutes=15)
    sweeper.sweep_once()
    copy()
    clock.advance(minutes=5)

    sweeper.sweep_once()

    assert target.main.get(task.id).status == "expired"


def test_pruning_a_backup_stores_no_runs(source, target, copy, clock):
    source.main.schedules.save("tick", "ok", cron="@hourly")
    copy()
    clock.advance(hours=2)
    before = target.state()

    target.main.prune(older_than=timedelta(days=1))

    assert target.state() == before


@pytest.mark.parametrize("fate", ["completed", "pruned", "pending", "withdrawn"])
def test_copy_repairs_backup_that_planned_its_own_schedule_runs(source, target, copy, clock, fate):
    start = clock.now() + timedelta(minutes=5)
    source.main.schedules.save("tick", "ok", every=timedelta(days=7), starts_at=start)
    copy()
    for side in (source, target):
        clock.advance(seconds=90)
        assert side.main.schedules.plan() == 1  # as the prune of 0.5 did
    if fate == "withdrawn":
        source.main.schedules.disable("tick")
    clock.advance(minutes=5)
    if fate != "pending":
        source.drain()
    if fate == "pruned":
        clock.advance(days=2)
        assert source.main.prune(older_than=timedelta(days=1)).tasks == 1
    before = target.tasks()
    copy(dry_run=True)
    assert target.tasks() == before

    assert problems(copy()) == CopyReport()
    target.drain()
    assert len(target.runs) == (1 if fate == "pending" else 0)


@pytest.mark.parametrize("reason", ["not planned", "other version", "replayed", "needed"])
def test_a_run_that_the_source_may_not_have_made_stays_pending(source, target, copy, clock, reason):
    start = clock.now() + timedelta(minutes=5)
    source.main.schedules.save("tick", "ok", every=timedelta(days=7), starts_at=start)
    copy()
    target.main.schedules.plan(timedelta(hours=1))
    [run] = target.main.list()
    if reason == "other version":
        source.main.schedules.save("tick", "ok", 2, every=timedelta(days=7), starts_at=start)
    elif reason == "replayed":
        target.main.replay(target.main.cancel(run.id).id)
    elif reason == "needed":
        target.main.submit("ok", depends_on=run)
    clock.advance(hours=1)
    if reason != "not planned":
        source.main.schedules.plan()
        source.drain()
    clock.advance(days=2)
    source.main.prune(older_than=timedelta(days=1))

    assert keys.batch_key(run.batch_id) in copy().newer
    assert target.main.get(run.id).status == "pending"


@pytest.mark.parametrize(
    ("old_runs", "new_runs", "replays"),
    [(1, 1, 0), (1, 1, 5), (25, 1, 0), (25, 12, 0), (1, 12, 0), (10, 10, 5), (12, 30, 0)],
)
def test_recreated_source_does_not_overwrite_unfinished_backup_task(
    source, target, copy, clock, old_runs, new_runs, replays
):
    for _ in range(old_runs):
        source.main.cancel(source.main.submit("ok", unique="key").id)
    waiting = source.main.submit("ok", "waiting", unique="key")
    copy()
    source.store.delete([listed.key for listed in walk(source.store, "")])
    clock.advance(days=2)
    for _ in range(new_runs):
        task = source.main.cancel(source.main.submit("ok", unique="key").id)
    for _ in range(replays):
        source.main.cancel(source.main.replay(task.id).id)

    assert copy().conflicts == [keys.batch_key(waiting.batch_id)]
    assert target.main.get(waiting.id) == waiting


def test_schedule_that_was_unreadable_during_a_copy_is_updated_by_the_next(source, target, copy):
    source.main.schedules.save("nightly", "ok", cron="@yearly")
    copy()
    source.main.schedules.disable("nightly")
    key = keys.schedule_key("nightly")
    body = source.store.get(key).body
    source.store.put(key, b"{")
    assert copy().errors == [key]
    source.store.put(key, body)

    report = copy()

    assert report.conflicts == []
    assert [each.is_enabled for each in target.main.schedules] == [False]


def test_copy_of_changed_batch_does_not_rewrite_its_index_entries(source, target, copy, clock):
    first, second, _ = source.main.submit_many([("ok", None)] * 3)
    source.main.cancel(first.id)
    copy()
    copied_entries = target.index()
    clock.advance(minutes=5)
    source.main.cancel(second.id)
    store = FaultyStore(target.store)

    source.main.copy_to(target.queue(store))

    assert target.tasks() == source.tasks()
    assert not copied_entries & {call.key for call in store.calls if call.op == "put"}


def test_copy_looks_for_forgotten_inputs_only_in_batches_that_forget(clock):
    def count_target_reads(**options):
        queue = World(clock).queue()
        queue.submit("ok", **options)
        store = FaultyStore(MemoryStore(clock))
        queue.copy_to(Queue(store))
        return sum(call.op == "get" for call in store.calls)

    assert count_target_reads() < count_target_reads(forget_input="ended")


def lose(side):
    side.store.delete([listed.key for listed in walk(side.store, "")])


def remove_field(side, key, name):
    """Make a record look as 0.13 wrote it."""
    fields = json.loads(side.store.get(key).body)
    fields.pop(name, None)
    side.store.put(key, json.dumps(fields).encode())


@pytest.fixture(params=["new", "old backup", "old queue and backup"])
def backed_up(request, source, target, copy):
    """A queue with a pause and two schedules, and its backup. Either may be from 0.13."""
    for name in ("manual", "declared"):
        source.main.schedules.save(name, "ok", cron="@yearly")
    source.main.schedules.disable("declared")
    source.main.pause("email")
    if "queue" in request.param:
        remove_field(source, keys.CONTROL, "created_at")
    copy()
    if "backup" in request.param:
        remove_field(target, keys.LAST_COPY, "source_created_at")


@pytest.mark.usefixtures("backed_up")
@pytest.mark.parametrize("is_in_use", [False, True])
def test_recreated_source_changes_no_schedule_or_pause_of_the_backup(
    source, target, copy, is_in_use
):
    before = list(target.main.schedules), target.main.paused()
    lose(source)
    task = source.main.submit("ok")
    if is_in_use:
        source.main.schedules.save("declared", "ok", cron="@yearly")
        source.main.pause("email", duration=3600)

    reports = [copy(dry_run=True), copy(), copy()]

    assert (list(target.main.schedules), target.main.paused()) == before
    assert target.main.get(task.id) == task
    for report in reports:
        assert report.deleted == []
        assert report.conflicts == (["schedules/declared.json"] if is_in_use else [])


@pytest.mark.usefixtures("backed_up")
@pytest.mark.parametrize("is_restored", [False, True])
def test_backup_follows_the_same_or_a_restored_queue(source, target, copy, is_restored):
    if is_restored:
        lose(source)
        copy()
        target.main.copy_to(source.main)
    source.main.schedules.delete("manual")
    source.main.schedules.enable("declared")
    source.main.resume("email")

    report = copy()

    assert report.deleted == ["pause of email", "schedules/manual.json"]
    assert target.main.schedules.get("declared").is_enabled


@pytest.mark.usefixtures("backed_up")
def test_interrupted_restore_deletes_nothing_from_the_backup(source, target, copy):
    lose(source)

    class Dying(FaultyStore):
        def put(self, key, *rest, **conditions):
            if key.startswith(keys.SCHEDULES):
                raise Crash
            return super().put(key, *rest, **conditions)

    with pytest.raises(Crash):
        target.main.copy_to(Queue(Dying(source.store)))

    assert copy().deleted == []


@pytest.mark.usefixtures("backed_up")
def test_source_that_is_lost_during_a_copy_deletes_nothing(source, target, copy):
    class Vanishing(FaultyStore):
        def list(self, prefix, *rest, **options):
            if prefix == keys.SCHEDULES:
                lose(source)
                source.main.pause("other")
            return super().list(prefix, *rest, **options)

    with mock.patch.object(passes, "name_source", return_value=url_of(source.store)):
        first = Queue(Vanishing(source.store)).copy_to(target.main)

    assert first.deleted == copy().deleted == []


@pytest.mark.usefixtures("backed_up")
def test_damaged_control_record_resumes_nothing_in_the_backup(source, target, copy):
    source.store.put(keys.CONTROL, b"damaged")

    copy()

    assert target.main.paused().keys() == {"email"}
