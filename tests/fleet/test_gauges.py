"""The metrics for alerts and scaling, from real workers on simulated time."""

import pytest
from prometheus_client import REGISTRY

from buquet import Limit, StoreUnavailable, Sweeper, Worker


def sample(name, **labels):
    return REGISTRY.get_sample_value(f"buquet_{name}", labels)


@pytest.mark.parametrize("activity", ["start", "heartbeat", "poll", "sweep"])
def test_errors_are_counted_for_as_long_as_the_store_fails(fleet, activity):
    def refuse(*_, **__):
        raise StoreUnavailable("The store is down.")

    def errors():
        return sample("store_errors_total", activity=activity) or 0

    before = errors()
    fleet.start()
    if activity != "start":
        fleet.run(100)
    assert errors() == before

    fleet.on_request = refuse
    for _ in range(2):
        fleet.run(10 if activity == "start" else 70)
        assert before < (before := errors())


def test_running_tasks_are_counted_until_they_end_or_are_released(fleet):
    for seconds in (10, 1000, 1000):
        fleet.submit(seconds, "gauged")
    fleet.start(2, types=["gauged"], threads=2, grace=0)
    seen = []

    for seconds in (8, 10):
        fleet.run(seconds)
        seen.append(sample("tasks_running", task_type="gauged"))
    for worker in fleet.workers:
        fleet.engine.start(fleet.processes[0], "stop", worker.stop)
    fleet.run(1)

    assert [*seen, sample("tasks_running", task_type="gauged")] == [3, 2, 0]


def test_paused_tasks_are_not_startable_and_limited_ones_count_as_one(fleet):
    fleet.add_producers()
    [(process, queue)] = fleet.producers
    types = {"free": 5, "paused": 0, "in-paused-queue": 0, "limited": 1, "unlabelled": 1}
    Worker(fleet.queue).task("limited", limit=Limit("api", concurrency=2))(lambda _: None)
    worker = Worker(queue)
    worker.task("unlabelled", limit=Limit("api", concurrency=2))(lambda _: None)
    worker.task("in-paused-queue", queue_name="mail")(lambda _: None)
    for task_type in types:
        fleet.queue.submit_many([(task_type, 0)] * 5, batch_size=3)
        fleet.queue.submit(task_type, 0, delay=100)
    fleet.queue.pause("paused")
    fleet.queue.pause(queue_name="mail")

    fleet.engine.start(process, "main", Sweeper(queue).sweep_once)
    fleet.run(10)

    assert {each: sample("tasks_startable", task_type=each) for each in types} == types
    assert {sample("tasks_ready", task_type=each) for each in types} == {5}


def test_one_worker_counts_sweeps_as_done_and_the_others_as_skipped(fleet):
    fleet.start(3)
    fleet.run(10)
    done = sample("sweeps_total", result="done")
    skipped = sample("sweeps_total", result="skipped")

    fleet.run(120)

    assert sample("sweeps_total", result="done") == done + 2
    assert sample("sweeps_total", result="skipped") == skipped + 4
