"""Every option that takes several values takes any iterable, and reads it only once."""

import pytest
from pydantic import BaseModel

from buquet import Registry, Worker


@pytest.fixture(params=[iter, set, list, lambda values: dict.fromkeys(values).keys()])
def many(request):
    return request.param


def test_a_worker_serves_its_queue_names_in_each_run(queue, many):
    worker = Worker(queue, queue_names=many(["mail"]))
    worker.task("mail", queue_name="mail")(lambda input: None)
    worker.task("other")(lambda input: None)

    for _ in range(2):
        queue.submit_many([("mail", 1), ("other", 1)])
        assert worker.drain().done["completed"] == 1


def test_each_function_gets_its_aliases_and_exception_classes(queue, many):
    def fail(name):
        raise {"key": KeyError, "index": IndexError, "value": ValueError}[name]

    tasks = Registry(retry_on=many([LookupError]))
    declare = tasks.task("first", aliases=many(["old"]), give_up_on=many([KeyError]))
    declare(fail)
    tasks.task("second")(fail)
    worker = Worker(queue, tasks)
    calls = [("old", "index"), ("old", "key"), ("old", "value"), ("second", "key")]
    ids = [queue.submit(task_type, {"name": name}, max_retries=1).id for task_type, name in calls]

    worker.drain(retries=True)

    assert [queue.get(each).attempt for each in ids] == [2, 1, 1, 2]


def test_each_task_gets_its_dependencies(queue, many):
    tasks = Registry()
    tasks.bind(queue)
    first, ended = queue.submit("first").id, queue.cancel(queue.submit("ended").id).id
    join = tasks.task("join")(lambda: None).using(depends_on=many([first]))
    own = {"depends_on": many([first])}

    found = [
        join.submit(),
        join.submit(),
        queue.submit("join", {}, depends_on=many([first])),
        queue.resubmit(ended, depends_on=many([first])),
        *queue.resubmit_many(many([ended]), depends_on=many([first])).changed,
        *queue.submit_many([join.prepare(), ("join", {}, own), ("join", {}, own)]),
        *queue.submit_stream([("join", {})] * 2, depends_on=many([first])),
    ]

    assert [list(task.depends_on) for task in found] == [[first]] * 10


def test_an_iterable_model_with_an_id_is_one_dependency(queue):
    class Receipt(BaseModel):
        id: str

    first = queue.submit("first").id

    assert list(queue.submit("join", depends_on=Receipt(id=first)).depends_on) == [first]


def test_ids_and_filters_select_their_tasks(queue, many):
    Worker(queue).task("mail", queue_name="post")(lambda input: None)
    ids = [queue.submit("mail").id]

    def filters():
        return {"status": many(["cancelled"]), "queue_name": many(["post"])}

    assert list(queue.stats(queue_name=many(["post"])).unfinished) == ["mail"]
    assert len(queue.cancel_many(many(ids)).cancelled) == 1
    assert len(queue.wait(many(ids))) == len(list(queue.list(**filters()))) == 1
    for change in (queue.replay_many, queue.archive_many):
        assert len(change(many(ids), dry_run=True).changed) == 1
        assert len(change(**filters(), dry_run=True).changed) == 1
    assert len(queue.resubmit_many(**filters()).changed) == 1
    queue.pause(queue_name=many(["post"]))
    assert list(queue.paused()) == ["queue post"]
    queue.resume(queue_name=many(["post"]))
    assert not queue.paused()
