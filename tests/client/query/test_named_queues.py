"""How a process that lacks the functions finds the types of a named queue."""

from datetime import timedelta

import pytest

from buquet import InvalidOptions, Registry, Worker, connect
from tests.support.workers import write_heartbeat

QUEUES = {"send": "mail", "resize": "video"}


@pytest.fixture
def queue(world):
    queue = world.queue()
    for task_type in (*QUEUES, "django:mail", "django:video"):
        queue.submit(task_type, ttl_seconds=30)
    return queue


def types(queue, name):
    return sorted(task.task_type for task in queue.list(queue_name=name))


def test_a_worker_reports_the_queues_that_it_does_not_serve_too(world, queue):
    worker, seen = Worker(world.queue(seed=2), queue_names=["video"]), []
    worker.task("send", queue_name="mail")(print)
    worker.task("resize", queue_name="video")(lambda _: seen.extend(types(queue, "mail")))

    worker.drain()

    assert seen == ["django:mail", "send"]


def test_newest_live_process_decides_the_queue_of_a_type(world, queue):
    old = Registry()
    old.task("send", queue_name="old")(lambda: None)
    old.bind(queue)
    write_heartbeat(queue, id="b", queue_by_type={"send": "older"})
    assert types(queue, "old") == ["send"]

    world.clock.advance(seconds=10)
    write_heartbeat(queue, id="a", queue_by_type=QUEUES, started_at=queue.now())
    assert types(queue, "mail") == ["django:mail", "send"]

    write_heartbeat(
        queue,
        id="c",
        queue_by_type={"send": "lost"},
        started_at=queue.now(),
        lease_expires_at=queue.now(),
    )
    assert types(world.queue(), "mail") == ["django:mail", "send"]


def test_a_bulk_change_leaves_out_the_types_of_unknown_queues_and_says_so(queue, caplog):
    report = queue.cancel_many(queue_name="mail")

    assert [queue.get(each).task_type for each in report.cancelled] == ["django:mail"]
    assert "Can't tell the queue of resize, send" in caplog.text


@pytest.mark.parametrize("name", ["post", ["mail", "post"], "", [], "*", 5])
def test_an_unknown_or_empty_name_is_refused(queue, name):
    write_heartbeat(queue, queue_by_type=QUEUES)
    calls = [queue.cancel_many, queue.stats, lambda **given: list(queue.list(**given))]
    calls.append(lambda **given: queue.prune(older_than=timedelta(days=1), **given))

    for call in calls:
        with pytest.raises(InvalidOptions, match="queue"):
            call(queue_name=name)

    assert len(list(queue.list("pending"))) == 4


@pytest.mark.parametrize(
    "given", [{"queue_name": ""}, {"queue_name": []}, {"queue_name": "a", "task_type": "b"}]
)
def test_a_wrong_name_does_not_pause_or_resume_everything(queue, given):
    queue.pause(queue_name="mail")

    for change in (queue.pause, queue.resume):
        with pytest.raises(InvalidOptions):
            change(**given)

    assert list(queue.paused()) == ["queue mail"]


def test_stats_count_one_queue_with_its_workers_and_pauses(queue):
    write_heartbeat(queue, queue_by_type=QUEUES, task_types=("resize",))
    queue.pause(queue_name=["mail", "video"])

    mail, every = queue.stats(queue_name="mail"), queue.stats()

    assert (sorted(mail.unfinished), mail.workers) == (["django:mail", "send"], 0)
    assert mail.paused == ("queue mail",)
    assert {name: it.unfinished.ready for name, it in every.by_queue.items()} == {
        "mail": 2,
        "video": 2,
    }


def test_expiry_reason_is_queue_pause_and_prune_filters_by_queue(world, queue):
    write_heartbeat(
        queue,
        queue_by_type=QUEUES,
        task_types=tuple(QUEUES),
        lease_expires_at=queue.now() + timedelta(days=9),
    )
    queue.pause(queue_name="mail")
    world.clock.advance(seconds=40)

    world.sweeper().sweep_once()

    assert {task.task_type: task.expiry_reason for task in queue.list("expired")} == {
        "send": "paused",
        "django:mail": "paused",
        "resize": "backlog",
        "django:video": "no worker",
    }
    world.clock.advance(days=2)
    queue.prune(older_than=timedelta(days=1), queue_name="mail")
    assert sorted(task.task_type for task in queue.list()) == ["django:video", "resize"]


def test_eager_mode_obeys_the_pause_of_a_queue():
    queue = connect("memory:", immediate="eager")
    worker = Worker(queue)
    for task_type, name in QUEUES.items():
        worker.task(task_type, queue_name=name)(lambda input: None)
    queue.pause(queue_name="mail")

    submitted = [queue.submit(task_type, delay=timedelta(hours=1)) for task_type in QUEUES]

    assert [task.status for task in submitted] == ["pending", "completed"]
