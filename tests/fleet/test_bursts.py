"""Bursts on simulated time: their time limit, their pruning, and when the next one is due."""

import random
from collections import Counter
from datetime import timedelta

import pytest
from attrs import evolve

from buquet import (
    ConfigurationError,
    Limit,
    Queue,
    Registry,
    RetryPolicy,
    StoreUnavailable,
    Worker,
)
from buquet.worker.scheduler.backlog import table
from tests.docs.reading import ROOT
from tests.fleet.fleet import PRICES, Remote, new_fleet
from tests.simulation.engine import Process
from tests.support.marks import heavy

HOUR = 3600
REQUESTS = 0.5
"""Seconds for the requests with which a run begins and ends."""
OPTIONS = {
    "work": {},
    "other": {},
    "hourly": {"limit": Limit("hourly", rate="1/h")},
    "local": {"rate": "1/h"},
    "minutely": {"limit": Limit("minutely", rate="1/m")},
    "single": {"limit": Limit("single", concurrency=1)},
}


class Cron:
    """Starts runs of one worker, and waits for them. An input is a duration, or `fail`."""

    def __init__(self, fleet, **settings):
        self.fleet, self.process = fleet, Process(fleet.engine, f"cron-{len(fleet.processes)}")
        fleet.processes.append(self.process)
        store = Remote(fleet, self.process, fleet.latency)
        queue = Queue(store, chance=random.Random(self.process.name))
        self.worker, self.reports = Worker(queue, Registry(), check=False, **settings), []
        for task_type, options in OPTIONS.items():
            self.worker.task(task_type, timeout_seconds=86400, **options)(self.handle)

    def handle(self, input):
        if input == "fail":
            raise ValueError
        self.fleet.bucket.clock.sleep(input)

    def start(self, **options):
        def run():
            try:
                self.reports.append(self.worker.run(**{"burst": True} | options))
            except StoreUnavailable as error:
                self.reports.append(error)
            self.took = self.fleet.engine.time - self.begun

        self.begun = self.fleet.engine.time
        self.fleet.engine.start(self.process, "main", run)

    def run(self, **options):
        self.start(**options)
        while not self.reports:
            assert self.fleet.engine.time < self.begun + HOUR / 2, "the run does not end"
            self.fleet.run(0.25)
        return self.reports.pop()


@pytest.fixture
def cron(fleet):
    return Cron(fleet, threads=2, grace=5)


def statuses(fleet):
    return Counter(str(task.status) for task in fleet.queue.list())


def seconds_until(fleet, report):
    return (report.next_due_at - fleet.queue.now()).total_seconds()


@pytest.mark.parametrize("burst", [True, False])
def test_a_run_ends_within_its_time_and_grace_and_costs_only_the_attempt_that_it_cuts_off(
    fleet, cron, burst
):
    endless = fleet.submit(HOUR, max_retries=0)
    fleet.submit_batch([0.1] * 30, max_retries=0)
    fleet.submit_batch([0.1] * 100)
    begun = fleet.queue.now()

    report = cron.run(burst=burst, max_time=10)

    assert 15 <= cron.took <= 15 + REQUESTS
    left = list(fleet.queue.list("pending"))
    assert [task.id for task in fleet.queue.list("failed")] == [endless]
    assert {task.attempt for task in left} == {0}
    assert statuses(fleet).keys() == {"pending", "completed", "failed"}
    claims = [it.at for task in fleet.queue.list() for it in task.history if it.event == "claimed"]
    assert 9 < (max(claims) - begun).total_seconds() <= 10
    assert seconds_until(fleet, report) <= 0


def test_a_slow_listing_extends_neither_the_claims_nor_the_grace(fleet, cron):
    def slow_down(store, operation, *arguments, **_):
        if operation == "list" and cron.begun + 1 < fleet.engine.time < cron.begun + 10:
            store.clock.sleep(cron.begun + 14 - fleet.engine.time)

    fleet.submit(HOUR)
    fleet.submit_batch([1] * 100, max_retries=0)
    fleet.on_request = slow_down

    report = cron.run(max_time=10)

    assert report.done["completed"] <= 10
    assert cron.took <= 15 + REQUESTS


def test_an_idle_run_lasts_its_time_and_has_nothing_due(cron):
    report = cron.run(burst=False, max_time=timedelta(seconds=7))

    assert 7 <= cron.took <= 7 + REQUESTS
    assert report.next_due_at is None


def test_a_run_waits_for_an_unavailable_store_no_longer_than_its_time(fleet, cron):
    def refuse(*_, **__):
        raise StoreUnavailable("The store is down.")

    fleet.on_request = refuse

    assert isinstance(cron.run(max_time=4), StoreUnavailable)
    assert 2 < cron.took <= 4


@pytest.mark.parametrize("max_time", [0, -1, "50s", float("nan")])
def test_a_time_limit_must_be_a_positive_duration(cron, max_time):
    with pytest.raises(ConfigurationError, match="max_time must be"):
        cron.worker.run(max_time=max_time)


@pytest.mark.parametrize("task_type", ["hourly", "local"])
@pytest.mark.parametrize("batch_size", [1, 40])
def test_burst_does_not_wait_for_slow_rate_limit(fleet, cron, monkeypatch, task_type, batch_size):
    monkeypatch.setattr(table, "MAX_CANDIDATES", 200 if batch_size > 1 else 20)
    fleet.queue.submit_many([(task_type, 0)] * 40, batch_size=batch_size)

    report = cron.run()

    assert cron.took < 10
    assert statuses(fleet) == {"completed": 1, "pending": 39}
    assert report.left == 39 if batch_size > 1 else report.left > 0
    assert HOUR - 15 < seconds_until(fleet, report) < HOUR


def test_a_burst_waits_for_a_rate_of_one_a_minute_but_not_beyond_its_time(fleet, cron):
    fleet.queue.submit_many([("minutely", 0)] * 5)

    first = cron.run(max_time=100)
    assert (first.done["completed"], first.left) == (2, 3)
    assert cron.took < 65

    assert cron.run().done["completed"] == 3


def test_a_burst_expires_a_batch_that_waits_for_a_rate_per_process(fleet, cron):
    fleet.queue.submit_many([("local", 0)] * 3, ttl=100)

    fleet.run(seconds_until(fleet, cron.run()))
    report = cron.run()

    assert statuses(fleet) == {"completed": 1, "expired": 2}
    assert report.next_due_at is None


def test_a_timed_run_that_is_stopped_before_it_has_reached_the_store_fails(fleet, cron):
    def refuse(*_, **__):
        if fleet.engine.time > cron.begun + 1:
            cron.worker.stop()
        raise StoreUnavailable("The store is down.")

    fleet.on_request = refuse

    assert isinstance(cron.run(max_time=60), StoreUnavailable)


def test_a_run_that_its_schedule_has_skipped_is_not_due(fleet, cron):
    fleet.queue.schedules.save("report", "work", 0, cron="30 * * * *", catch_up="none")
    fleet.run(0.6 * HOUR)

    assert 0.8 * HOUR < seconds_until(fleet, cron.run()) < 0.9 * HOUR


def test_a_stop_between_two_bursts_does_not_empty_the_second(fleet, cron):
    fleet.submit(0)
    cron.worker.stop()
    assert seconds_until(fleet, cron.run()) <= 0  # before the first, it counts
    assert statuses(fleet) == {"pending": 1}

    cron.worker.stop()

    assert cron.run().done["completed"] == 1
    cron.worker.stop()
    cron.run(burst=False)  # which would never end


def test_stop_at_start_of_second_burst_takes_effect(fleet, cron, monkeypatch):
    cron.run()
    fleet.submit(0)
    run_until = cron.worker._run_until  # a site's worker relays its outbox in there

    def stop_and_run(*given, **options):
        cron.worker.stop()
        return run_until(*given, **options)

    monkeypatch.setattr(cron.worker, "_run_until", stop_and_run)
    cron.run()

    assert statuses(fleet) == {"pending": 1}


def test_bursts_prune_once_an_hour(fleet):
    def finish_some():
        fleet.queue.submit_many([("work", 0)] * 3, batch_size=1)
        Cron(fleet).run()

    finish_some()
    fleet.run(HOUR / 2)
    finish_some()
    fleet.run(23.75 * HOUR)

    left = []
    for _ in range(3):
        Cron(fleet, prune_after=timedelta(days=1)).run()
        left.append(statuses(fleet).total())
        fleet.run(HOUR * 0.6)

    assert left == [3, 3, 0]


def test_the_manual_has_the_price_of_bursts(fleet):
    def count_requests():
        fleet.calls.clear()
        cron.run(max_time=60)
        return Counter({name: fleet.calls[name] for name in (*PRICES, "delete")})

    cron = Cron(fleet, prune_after=timedelta(days=7))  # as in the example for Lambda
    cron.run()
    empty = count_requests()
    fleet.submit(0)
    one = count_requests()

    per_task = one + empty + Counter(put=1)  # the claim's entry causes an empty invocation
    month = 30 * 1000 * sum(per_task[name] * price for name, price in PRICES.items())
    page = " ".join((ROOT / "examples/lambda/README.md").read_text().split())
    assert f"takes {empty.total()} requests, or {one.total()} if" in page
    assert f"cost ${month:.2f} a month" in page


def test_a_blocked_queue_is_never_due_and_its_batches_are_not_read(fleet, cron):
    fleet.queue.pause("other")
    paused = fleet.queue.submit_many([("other", 0)] * 30, batch_size=1)
    fleet.queue.submit_many([("unknown", 0)] * 30, batch_size=1)
    fleet.queue.submit("other", 0, delay=100)
    fleet.queue.submit("work", 0, depends_on=[paused[0].id])
    fleet.calls.clear()

    assert cron.run().next_due_at is None
    assert fleet.calls["get"] < 15


@pytest.mark.parametrize(
    ("task_type", "delay", "all_for", "due_in"),
    [
        ("other", 0, 0, 600),
        ("other", 900, 0, 900),
        ("other", 0, 700, 700),
        ("other", 0, None, None),
        ("unknown", 0, 0, None),
    ],
)
def test_a_paused_task_is_due_when_its_last_pause_ends(
    fleet, cron, task_type, delay, all_for, due_in
):
    fleet.queue.pause(task_type, duration=600)
    fleet.queue.pause(duration=all_for)
    fleet.queue.submit(task_type, 0, delay=delay)
    begun = fleet.queue.now()

    due_at = cron.run().next_due_at

    assert (due_at and round((due_at - begun).total_seconds())) == due_in


def test_a_burst_comes_in_time_to_plan_a_run_that_would_be_skipped(fleet, cron):
    fleet.queue.schedules.save("report", "work", 0, cron="30 * * * *", catch_up="none")
    end, bursts = fleet.engine.time + 3 * HOUR, 0

    while (wait := seconds_until(fleet, cron.run())) < end - fleet.engine.time:
        fleet.run(wait + 30)  # a timer may be late
        bursts += 1

    assert (statuses(fleet)["completed"], bursts) == (3, 6)


def test_a_task_that_nobody_has_unblocked_is_due_when_a_burst_would_check_it(fleet, cron):
    def die_before_unblocking(store, operation, key, *_, **__):
        if operation == "put" and second.batch_id in key:
            doomed.process.die()
            store.clock.sleep(1)

    first = fleet.queue.submit("work", 0)
    second = fleet.queue.submit("work", 0, depends_on=[first.id])
    doomed, fleet.on_request = Cron(fleet), die_before_unblocking
    doomed.start()
    fleet.run(10)
    fleet.on_request = lambda *_, **__: None

    wait = seconds_until(fleet, cron.run())
    assert statuses(fleet) == {"completed": 1, "pending": 1}
    fleet.run(wait)

    assert wait < 180
    assert cron.run().next_due_at is None
    assert statuses(fleet) == {"completed": 2}


def test_a_burst_reads_only_a_few_of_many_waiting_batches(fleet, cron):
    first = fleet.submit(0, delay=HOUR)
    for _ in range(200):
        fleet.submit(0, depends_on=first)
    fleet.calls.clear()

    due_at = cron.run().next_due_at
    reads = fleet.calls["get"]
    fleet.run((due_at - fleet.queue.now()).total_seconds() + 1)

    assert reads < 100
    assert cron.run().next_due_at == fleet.queue.get(first).available_at


def test_after_a_failed_listing_the_next_burst_is_due_at_once(fleet, cron):
    def refuse(*_, **__):
        raise StoreUnavailable("The store is down.")

    cron.worker.settings = evolve(
        cron.worker.settings, on_ending=lambda: setattr(fleet, "on_request", refuse)
    )

    assert cron.run().next_due_at <= fleet.bucket.now()


def fill(fleet, chance):
    """Store a few tasks that are held up in different ways."""
    queue, ids = fleet.queue, []
    for _ in range(chance.randint(1, 6)):
        options = {
            "delay": chance.choice([None, None, chance.uniform(1, 2000)]),
            "ttl": chance.choice([None, chance.uniform(30, 5000)]),
            "max_retries": chance.randint(0, 2),
            "retry_policy": RetryPolicy(initial_seconds=chance.uniform(1, 500)),
        }
        if ids and chance.random() < 0.3:
            options["depends_on"] = [chance.choice(ids)]
        task_type = chance.choice([*OPTIONS, "unknown"])
        inputs = chance.choices([0, 3, "fail"], k=chance.choice([1, 1, 3]))
        ids += [it.id for it in queue.submit_many([(task_type, it) for it in inputs], **options)]
    if chance.random() < 0.3:
        every, now = chance.uniform(100, 1500), queue.now()
        ends_at = now + timedelta(seconds=every * 3.5)
        queue.schedules.save("report", "work", 0, every=every, ends_at=ends_at)
    if (draw := chance.random()) < 0.4:
        queue.pause("other", duration=draw * 10_000 if draw < 0.2 else None)
    if chance.random() < 0.5:  # a worker dies, perhaps between two writes
        doomed = Cron(fleet, lease=chance.choice([20, 300]))
        doomed.start()
        fleet.run(chance.choice([chance.uniform(0, 0.4), 2]))
        doomed.process.die()


def changes(fleet):
    """Return the revisions that workers have made, but no recovery, which starts nothing."""
    return {
        (task.id, number): revision
        for task in fleet.queue.list()
        for number, revision in enumerate(task.history)
        if revision.event not in ("created", "recovered")
    }


@pytest.mark.parametrize(
    "seeds",
    [
        range(8),
        heavy(range(8, 40)),
        pytest.param(range(40, 120), marks=pytest.mark.heavy),
    ],
    ids=str,
)
def test_no_burst_has_work_before_the_time_that_the_last_one_reported(seeds):
    for seed in seeds:
        with new_fleet(seed) as fleet:
            follow_reports(fleet, random.Random(seed), seed)


def follow_reports(fleet, chance, seed):
    fill(fleet, chance)
    cron, in_vain = Cron(fleet, threads=2), 0
    due_at = cron.run().next_due_at
    while due_at:
        before, wait = changes(fleet), max((due_at - fleet.queue.now()).total_seconds(), 0)
        is_early = wait > 2 and chance.random() < 0.6
        fleet.run(chance.choice([wait - 1.5, chance.uniform(0, wait - 1.5)]) if is_early else wait)
        promised, due_at = due_at, cron.run(max_time=chance.choice([None, 1])).next_due_at
        new = [it for key, it in changes(fleet).items() if key not in before]
        # Deadlines count in whole seconds.
        assert all(it.at > promised - timedelta(seconds=it.event == "expired") for it in new), seed
        in_vain = 0 if new else in_vain + (not is_early)
        assert in_vain <= 3, seed
    before = changes(fleet)
    fleet.run(24 * HOUR)
    assert cron.run().next_due_at is None, seed
    assert changes(fleet) == before, seed
    assert "running" not in statuses(fleet), seed
