"""A call chooses one of its function's `other_queues`. See also the contract suite."""

import pytest

from buquet import ConfigurationError, InvalidOptions, Limit, Queue, Registry, Sweeper, Worker
from buquet.store import walk
from buquet.store.memory import MemoryStore
from buquet.testing import assert_submitted
from tests.support.metrics import Meter, sample


@pytest.fixture
def queue(sqlite_store):
    return Queue(sqlite_store)


@pytest.fixture
def tasks(queue):
    registry = Registry(other_queues=["bulk"])
    registry.bind(queue)
    return registry


def declare(tasks, name="send", **options):
    """Return a function, and the same one in the queue `bulk`."""
    function = tasks.task(name, **options)(lambda n=1: 1 // n)
    return function, function.using(queue_name="bulk")


def test_a_task_keeps_its_queue_through_retries_replay_resubmit_and_copy(queue, tasks):
    _, bulk = declare(tasks, max_retries=1)
    task = bulk.submit(0)
    worker = Worker(queue, tasks, queue_names=["bulk"])
    worker.drain()
    queue.run_now(task.id)
    worker.drain()
    without_code = Queue(queue.store)

    without_code.resubmit(task.id)
    without_code.replay(task.id)
    without_code.copy_to(target := Queue(MemoryStore()))

    found = target.list("pending", task_type="send", queue_name="bulk")
    assert [(task.name, task.queue_name) for task in found] == [("send", "bulk")] * 2


def test_a_resubmit_may_choose_again_but_in_bulk_the_name_is_a_filter(queue, tasks):
    send, bulk = declare(tasks)
    own, other = (queue.cancel(function.submit().id) for function in (send, bulk))

    assert queue.resubmit(other.id, queue_name="default").task_type == "send"
    assert queue.resubmit(own.id, queue_name="bulk").queue_name == "bulk"
    queue.resubmit_many(queue_name="bulk")
    assert [task.id for task in queue.list("archived")] == [other.id]


@pytest.mark.parametrize("limit", [{"rate": "1/d"}, {"limit": Limit("mail", rate="1/d")}])
def test_the_queues_of_a_function_share_its_limits(queue, tasks, limit):
    for function in declare(tasks, **limit):
        function.submit()

    Worker(queue, tasks).run(burst=True)

    assert sorted(task.status for task in queue.list()) == ["completed", "pending"]


def test_hooks_results_and_metrics_are_those_of_the_function(queue, tasks):
    send, bulk = declare(tasks)
    events = []
    tasks.on_startup(lambda: events.append("started"))
    for register in (tasks.on_expired, tasks.on_success):
        register(lambda task: events.append(task.status))
    meter = Meter("send")

    queue.mark_expired(bulk.submit(2).id)
    send.submit(3)
    bulk.submit(1)
    Sweeper(queue).sweep_once()
    assert sample("tasks_ready", "send") == 2
    Worker(queue, tasks, queue_names=["bulk"]).run(burst=True)

    assert events == ["expired", "started", "completed"]
    assert meter.changes() == {"submitted": 3, "expired": 1, "claimed": 1, "completed": 1}
    assert send.result(assert_submitted(queue, send, {"n": 1})) == 1


@pytest.mark.long
@pytest.mark.parametrize("batches", [1, 1100])  # many are counted by SQL
def test_counts_and_filters_of_a_type_cover_its_queues(queue, tasks, batches):
    send, bulk = declare(tasks)
    send.submit()
    queue.submit_many([bulk.prepare()] * batches, batch_size=1)

    stats = queue.stats()
    assert {name: row.ready for name, row in stats.unfinished.items()} == {"send": batches + 1}
    assert [row.unfinished.ready for row in stats.by_queue.values()] == [batches, 1]

    queue.cancel_by_type("send")
    assert queue.stats().ended["cancelled"] == {"send": batches + 1}
    assert queue.stats(queue_name="bulk").ended["cancelled"] == {"send": batches}


def test_the_pause_of_a_queue_holds_only_the_calls_in_it(queue, tasks):
    own, other = (function.submit() for function in declare(tasks))
    queue.pause(queue_name="default")

    Worker(queue, tasks).drain()

    assert [queue.get(task.id).status for task in (own, other)] == ["pending", "completed"]


def test_a_renamed_function_runs_the_calls_in_its_other_queues(queue, tasks):
    task = declare(tasks)[1].submit()
    renamed = Registry(other_queues=["bulk"])
    declare(renamed, "mail", aliases=["send"])

    Worker(queue, renamed, queue_names=["bulk"]).drain()

    assert queue.get(task.id).status == "completed"


def test_a_type_that_is_declared_with_the_separator_is_a_type_of_its_own(queue, tasks):
    declare(tasks)
    submitted = [function.submit() for function in declare(tasks, "send:::v2")]
    queue.pause("send")
    queue.pause(queue_name="v2")
    queue.cancel_by_type("send")

    Worker(queue, tasks).drain()

    found = [queue.get(task.id) for task in submitted]
    assert {(task.name, task.status) for task in found} == {("send:::v2", "completed")}
    assert [task.queue_name for task in found] == [None, "bulk"]


def test_a_call_in_the_functions_own_queue_stores_no_queue(queue, tasks):
    declare(tasks)[0].using(queue_name="default").submit()

    [entry] = walk(queue.store, "ready/0")
    assert entry.key.endswith("_send")
    assert b"queue_name" not in queue.store.get(entry.key).body


@pytest.mark.parametrize("name", ["", "a b", "a:::b", ":a", "é", 1, "x" * 128])
def test_a_name_that_no_type_can_hold_is_refused_where_it_is_declared(tasks, name):
    with pytest.raises(InvalidOptions, match=r"Use .*letters"):
        declare(tasks, other_queues=[name])


def test_a_queue_is_refused_where_it_would_be_unchecked_or_ignored(queue, tasks):
    with pytest.raises(InvalidOptions, match="does not know its queues"):
        queue.submit("unknown", queue_name="bulk")
    with pytest.raises(ConfigurationError, match="Runs of a schedule"):
        tasks.periodic("0 3 * * *")(declare(tasks)[1])
    with pytest.raises(InvalidOptions, match="Submit 'send' with queue_name='bulk'"):
        queue.submit("send:::bulk", {})


def test_a_replayed_task_is_found_by_type_after_its_key_was_used_in_another_queue(queue, tasks):
    send, bulk = declare(tasks, unique="key")
    first, _ = (queue.cancel(function.submit().id) for function in (bulk, send))
    queue.replay(first.id)

    queue.cancel_by_type("send")

    assert queue.get(first.id).status == "cancelled"
