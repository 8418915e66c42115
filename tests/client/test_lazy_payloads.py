"""A large input or output is there wherever a user meets a task, and is read on first use."""

import copy
import pickle

import pytest

from buquet import DamagedObject, PermanentError
from buquet.cli.output.lists import as_json
from tests.support.helpers import World

BIG = "x" * 70_000 + "needle"


@pytest.fixture
def worker():
    return World().worker()


@pytest.mark.parametrize("hook", ["start", "success", "retry", "failed", "expired"])
def test_hooks_get_the_input(worker, hook):
    seen = []
    getattr(worker, f"on_{hook}")(lambda task: seen.append(task.input))

    @worker.task("work")
    def work(input):
        if hook in ("retry", "failed"):
            raise PermanentError("no") if hook == "failed" else OSError()

    worker.queue.submit("work", BIG, ttl_seconds=0 if hook == "expired" else None)
    worker.drain()

    assert seen == [BIG]


@pytest.mark.parametrize(
    "meet",
    [
        lambda queue, id: next(queue.list()),
        lambda queue, id: next(queue.list(input="needle")),
        lambda queue, id: queue.archive(id),
        lambda queue, id: queue.archive_many([id]).changed[0],
        lambda queue, id: pickle.loads(pickle.dumps(next(queue.list()))),
        lambda queue, id: copy.deepcopy(next(queue.list())),
    ],
)
def test_a_returned_task_has_its_payloads(worker, meet):
    task = worker.queue.submit("ok", BIG)
    worker.drain()

    found = meet(worker.queue, task.id)

    assert found.result() == found.to_dict()["input"] == BIG
    assert found == worker.queue.get(task.id)


def test_only_the_first_use_reads_a_payload(worker):
    queue = worker.queue
    queue.submit("ok", BIG)
    worker.drain()
    (task,) = queue.list()
    assert task.output == BIG

    queue.store.delete([each.key for each in queue.store.list("payloads/")])

    assert task.output == BIG
    assert [each.id for each in queue.list()] == [task.id]
    assert not list(queue.list(input="needle"))
    assert as_json(queue.archive(task.id))["status"] == "archived"
    with pytest.raises(DamagedObject, match="is gone"):
        _ = task.input
