"""Declaring `fair`, and the tenant of a task. `tests/fleet` has the order that follows from it."""

from datetime import timedelta
from uuid import UUID

import pytest

from buquet import InvalidOptions, PermanentError, Registry, Worker
from buquet.core import keys


def registry(world, **defaults):
    tasks = Registry(**defaults)
    tasks.bind(world.queue())
    return tasks


def tenants(world):
    return [keys.parse_entry(key).tenant for key in world.ready()]


@pytest.mark.parametrize(
    ("fair", "message"),
    [
        ("custmer", "needs 'custmer', which is not an argument .* Its arguments: customer"),
        (lambda user: user, "needs 'user'"),
        (dict, "whose parameters are unknown"),
        (1, "must be True, the name of an argument"),
        ("", "must be True, the name of an argument"),
        (["customer"], "must be True, the name of an argument"),
    ],
)
@pytest.mark.parametrize("is_default", [False, True])
def test_a_bad_declaration_is_refused(fair, message, is_default):
    defaults, options = ({"fair": fair}, {}) if is_default else ({}, {"fair": fair})

    with pytest.raises(InvalidOptions, match=f"^fair .*{message}"):
        Registry(**defaults).task("sync", **options)(lambda customer: None)


@pytest.mark.parametrize(
    ("fair", "input", "message"),
    [
        ("customer", None, "has no 'customer'"),
        ("customer", {"customer": {"id": 1}}, "fair needs a string, a number or an id, not a dict"),
        (lambda input: input["customer"], {}, "KeyError"),
    ],
)
def test_a_call_without_a_tenant_is_refused(world, fair, input, message):
    worker = world.worker()
    worker.task("sync", fair=fair)(str)

    with pytest.raises(InvalidOptions, match=f"^fair .*{message}"):
        worker.queue.submit("sync", input)
    assert world.ready() == []


def test_fair_is_rejected_as_a_per_call_option(world):
    with pytest.raises(TypeError, match=r"write @tasks.task\(fair="):
        world.queue().submit("sync", None, fair=True)


def test_a_value_is_one_tenant_however_it_is_given(world):
    tasks, customer_id = registry(world), UUID(int=1)
    typed = tasks.task("typed", fair="customer", other_queues=["bulk"])

    @typed
    def sync(customer: UUID = customer_id): ...

    @tasks.task("nested", fair=lambda order: order["by"])
    def ship(order, note): ...

    sync.submit()
    sync.using(queue_name="bulk").submit(customer_id)
    sync.using(unique=True).submit(customer_id)
    ship.submit({"by": str(customer_id)}, "note")
    assert len(set(tenants(world))) == 1
    sync.submit(UUID(int=2))
    assert len(set(tenants(world))) == 2


def test_a_registry_makes_each_type_a_tenant_unless_a_function_declines(world):
    tasks = registry(world, fair=True)
    options_by_type = {"mail": {}, "report": {}, "plain": {"fair": False}, "none": {"fair": None}}
    for task_type, options in options_by_type.items():
        tasks.task(task_type, **options)(lambda number: None).submit_many([{"number": 1}] * 2)

    by_type = {entry.task_type: entry.tenant for entry in map(keys.parse_entry, world.ready())}
    assert by_type["plain"] == by_type["none"] == ""
    assert len(set(by_type.values())) == 3


def test_batch_has_one_tenant_and_keys_do_not_reveal_it(world):
    sync = registry(world).task("sync", fair="address")(lambda address: None)

    sync.submit_many({"address": f"user{number % 3}.example"} for number in range(30))

    assert len(set(tenants(world))) == len(world.batches()) == 3
    assert all(len({task.input["address"] for task in each.tasks}) == 1 for each in world.batches())
    assert "user" not in " ".join(listed.key for listed in world.store.list(""))


def test_a_task_keeps_its_tenant_wherever_its_entry_moves(world):
    tasks = registry(world)
    errors = [PermanentError("broken"), RuntimeError("again")]

    @tasks.task("sync", fair="customer")
    def sync(customer):
        raise errors.pop()

    queue = world.queue()
    worker = Worker(queue, tasks, check=False)
    first = queue.submit("first", None)
    task = sync.using(depends_on=first, on_dependency_failure="run").submit(12)
    [tenant] = filter(None, tenants(world))

    queue.cancel(first.id)
    assert tenants(world) == [tenant]  # unblocked
    worker.drain()
    assert tenants(world) == [tenant]  # waits for its retry
    world.clock.advance(timedelta(2))
    worker.drain()
    assert tenants(world) == []
    queue.replay(task.id)
    queue.resubmit(queue.cancel(task.id).id)
    queue.replay(task.id)
    assert tenants(world) == [tenant] * 2


@pytest.mark.parametrize("function_length", [1, 90, 100, 112, 128])
@pytest.mark.parametrize("type_length", [20, 128])
def test_a_tenant_fits_into_the_longest_key(type_length, function_length):
    task_type = "t" * type_length
    labels = keys.labels(task_type, "f" * function_length, "1" * 16, "bulk", "a" * 8) + ",w"
    entry = keys.Entry(
        1, str(UUID(int=1)), 10**6, "b" * 8, -100, 10_000, 10**11, task_type, 59_999_999, labels
    )

    assert len(entry.key.rpartition("/")[2]) <= 255
    assert keys.parse_entry(entry.key).tenant == "a" * 8
