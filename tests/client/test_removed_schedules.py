"""A schedule that is removed from the code stops, and no other schedule does."""

import sys
from datetime import timedelta

import pytest

from buquet import InvalidOptions, Registry, Worker
from buquet.cli.commands.doctor import examine_queue
from buquet.client.imports import is_left_out
from buquet.client.schedule_sync import sync_schedules
from buquet.core import keys
from buquet.testing import FaultyStore

PERIODIC = "tasks.periodic('* * * * *', catch_up='all')(tasks.task('report')(lambda: None))"
PLAIN = "tasks.task('report')(lambda: None)"


@pytest.fixture
def deploy(world, tmp_path, monkeypatch):
    """Start a worker of an app whose module `reports` has this source, and return its run."""
    monkeypatch.syspath_prepend(tmp_path)

    def deploy(source, *, imports=True, shared="mail", burst=False):
        tasks = Registry(name="shop")
        tasks.task(shared)(lambda: None)
        file = tmp_path / "reports.py"
        file.unlink(missing_ok=True)
        monkeypatch.delitem(sys.modules, "reports", raising=False)
        if source is not None:
            file.write_text(source)
        sys.path_importer_cache.pop(str(tmp_path), None)
        if source is not None and imports:
            module = type(sys)("reports")
            vars(module).update(tasks=tasks, __file__=str(file))
            monkeypatch.setitem(sys.modules, "reports", module)
            exec(source, vars(module))
        worker = Worker(world.queue(seed=next(seeds)), tasks, check=False)
        worker._schedules.save(stays_live=not burst)
        run = worker._new_run(burst=burst)
        run._stop_sweeps.set()  # or a late heartbeat would plan in another thread
        return run

    seeds = iter(range(10, 100))
    return deploy


def live_for(minutes, world, *runs):
    for _ in range(minutes):
        world.clock.advance(minutes=1)
        for run in runs:
            run.heartbeat.beat()
        world.queue().schedules.plan()


def future_runs(queue):
    return [task for task in queue.list("pending") if task.available_at > queue.now()]


@pytest.mark.parametrize("source", [PLAIN, "", None], ids=["decorator", "function", "module"])
def test_removed_schedule_stops_and_cancels_its_stored_runs(world, queue, deploy, source, caplog):
    deploy(PERIODIC)
    queue.schedules.plan(timedelta(minutes=10))

    live_for(3, world, deploy(source))

    schedule = queue.schedules.get("report")
    assert (schedule.is_removed, schedule.next_run(queue.now())) == (True, None)
    assert not future_runs(queue)
    assert "no longer declared" not in f"{caplog.text} {list(examine_queue(queue))}"


@pytest.mark.parametrize(("source", "left"), [(PLAIN, 3), ("", 0)])
def test_due_runs_are_cancelled_only_if_their_function_is_gone(world, queue, deploy, source, left):
    deploy(PERIODIC)

    live_for(3, world, deploy(source))

    assert len(list(queue.list("pending"))) == left


@pytest.mark.parametrize(("source", "left"), [(PLAIN, 3), ("", 0)])
def test_a_sweep_without_workers_knows_whether_the_function_is_gone(
    world, queue, deploy, source, left
):
    deploy(PERIODIC)
    deploy(source).heartbeat.beat()
    queue.schedules.plan()

    world.clock.advance(days=1)
    world.queue().schedules.plan()

    assert len(list(queue.list("pending"))) == left


def test_schedule_runs_until_the_last_worker_that_declares_it_is_gone(world, queue, deploy):
    old, new = deploy(PERIODIC), deploy("")

    for _ in range(3):
        world.clock.advance(minutes=30)
        live_for(1, world, old, new)
    assert future_runs(queue)
    live_for(4, world, new)
    assert not future_runs(queue)


def test_a_prune_with_fewer_imports_spares_what_a_live_worker_declares(queue, deploy, caplog):
    deploy(PERIODIC).heartbeat.beat()
    small = deploy(PERIODIC, imports=False)._schedules

    report = sync_schedules(queue, small._declarations(), prune=True)

    assert (report.deleted, "report" in queue.schedules) == ([], True)
    assert "a running worker declares them: report" in caplog.text
    assert "no longer declared" not in f"{caplog.text} {list(examine_queue(queue))}"


def test_second_burst_stops_a_schedule_however_rarely_cron_starts_it(world, queue, deploy):
    deploy(PERIODIC, burst=True)

    for _ in range(2):
        world.clock.advance(hours=2)
        live_for(1, world, deploy("", burst=True))

    assert queue.schedules.get("report").is_removed


@pytest.mark.parametrize(
    "other", [{"source": PERIODIC, "imports": False}, {"source": "", "shared": "invoice"}]
)
def test_fewer_imports_or_another_app_stop_no_schedule(world, queue, deploy, other, caplog):
    deploy(PERIODIC, burst=True)

    live_for(5, world, deploy(**other), deploy(**other))

    assert future_runs(queue)
    assert "no longer declared: report" in caplog.text


@pytest.mark.parametrize(("source", "is_removed"), [(PLAIN, True), ("", False)])
def test_schedule_of_an_unknown_module_stops_only_if_its_task_is_known(
    world, queue, deploy, source, is_removed
):
    tasks = Registry()
    tasks.periodic("* * * * *")(tasks.task("report")(lambda: None))
    queue.schedules.declare(tasks.schedules["report"])

    live_for(3, world, deploy(source))

    assert queue.schedules.get("report").is_removed == is_removed


@pytest.mark.parametrize("is_enabled", [True, False])
def test_schedule_that_comes_back_starts_from_now(world, queue, deploy, is_enabled):
    deploy(PERIODIC)
    if not is_enabled:
        queue.schedules.disable("report")
    live_for(3, world, deploy(""))
    world.clock.advance(minutes=30)
    before = {task.id for task in queue.list()}

    deploy(PERIODIC)
    queue.schedules.plan()

    new = [task for task in queue.list() if task.id not in before]
    assert new == future_runs(queue)
    assert len(new) == (3 if is_enabled else 0)


@pytest.mark.parametrize("survivor", ["old", "new"])
def test_planning_reads_no_workers_an_hour_after_a_deploy(world, deploy, survivor):
    runs = {"old": deploy(PERIODIC.replace("* * * * *", "@yearly")), "new": deploy("")}
    live_for(3, world, runs[survivor])
    world.clock.advance(hours=1)
    live_for(1, world, runs[survivor])
    store = FaultyStore(world.store)

    world.queue(store).schedules.plan()

    assert not [call for call in store.calls if call.key.startswith(keys.WORKERS)]


def test_looking_for_a_module_imports_none_of_its_packages(tmp_path, monkeypatch):
    (tmp_path / "unimported" / "inner").mkdir(parents=True)
    (tmp_path / "unimported" / "__init__.py").write_text("raise SystemExit")
    (tmp_path / "unimported" / "inner" / "tasks.py").touch()
    monkeypatch.syspath_prepend(tmp_path)

    assert is_left_out("unimported.inner.tasks")
    assert not is_left_out("unimported.inner.gone")
    assert not is_left_out("unimported.gone.tasks")


def run_burst(world, *, name="report", **options):
    tasks = Registry(name="shop")
    tasks.periodic(name=name, **options)(tasks.task("report")(lambda: None))
    Worker(world.queue(), tasks, check=False).run(burst=True)


def test_renamed_daily_schedule_runs_once_although_only_one_burst_has_seen_that(world, queue):
    run_burst(world, name="old", cron="0 3 * * *")
    world.clock.advance(minutes=10)
    run_burst(world, name="new", cron="0 3 * * *")

    world.clock.advance(days=1)
    queue.schedules.plan()

    assert [run.history[0].by for run in queue.list()] == ["schedule new"]


@pytest.mark.parametrize("lead", [0, 300, -86_400])
def test_schedule_whose_start_comes_from_the_clock_runs_under_bursts(world, queue, lead):
    for _ in range(26):
        run_burst(world, every=600, starts_at=queue.now() + timedelta(seconds=lead))
        world.clock.advance(minutes=1)

    assert len(list(queue.list("completed"))) == (3 if lead > 0 else 2)


@pytest.mark.parametrize("hours", [-1, 1, 25, 72])
def test_a_new_fixed_start_takes_effect(world, queue, hours):
    first = queue.now()
    run_burst(world, every=timedelta(days=1), starts_at=first)
    world.clock.advance(days=2)

    run_burst(world, every=timedelta(days=1), starts_at=first + timedelta(hours=hours))

    assert queue.schedules.get("report").starts_at == first + timedelta(hours=hours)


@pytest.mark.parametrize("is_enabled", [True, False])
def test_deleting_a_declared_schedule_is_refused(queue, deploy, is_enabled):
    deploy(PERIODIC, burst=True)
    if not is_enabled:
        queue.schedules.disable("report")

    with pytest.raises(InvalidOptions, match="disable"):
        queue.schedules.delete("report", missing_ok=True)

    assert queue.schedules.get("report").is_enabled == is_enabled


@pytest.mark.parametrize("other", [{"source": ""}, {"source": PERIODIC, "imports": False}])
def test_schedule_can_be_deleted_once_no_worker_declares_it(world, queue, deploy, other):
    deploy(PERIODIC).heartbeat.beat()
    deploy(**other)
    with pytest.raises(InvalidOptions):
        queue.schedules.delete("report")
    world.clock.advance(hours=1)

    queue.schedules.delete("report")

    assert "report" not in queue.schedules
