"""Tasks outlive the version of the function that submitted them."""

from functools import wraps
from uuid import UUID

import pytest

from buquet import ConfigurationError, InvalidOptions, Registry, Worker, connect
from buquet.client.schedule_sync import sync_schedules
from buquet.errors import HandlerOutdated
from tests.values.shop import ID, Customer, Line, Paid, Sent, Size, Stay, echo, finished


@pytest.fixture
def tasks():
    registry = Registry(name="shop")
    registry.bind(connect("memory:"))
    return registry


@pytest.mark.parametrize(
    ("hint", "input", "says"),
    [
        (int, {"value": 1, "rush": True}, "input.rush is not a parameter of echo"),
        (UUID, {"value": 1, "rush": True}, "input.rush is not a parameter of echo"),
        (Line, {"value": {"cost": "1"}}, "input.value.cost is not a field of Line"),
        (Line, {"value": {"size": "xl"}}, "input.value.size is not a member"),
        (UUID | Size, {"value": "xl"}, "input.value is not a member of Size"),
        (Stay, {"value": ["2030-01-02", 1, 2]}, "input.value has more items"),
        (Paid | Sent, {"value": {"event": "lost"}}, "input.value has a tag"),
        (Customer, {"value": {"customerId": str(ID), "age": 1}}, "input.value.age is not a field"),
        (Customer, {"value": {"customerId": str(ID), "size": "xl"}}, "input.value.size is not"),
    ],
)
def test_input_for_newer_code_is_left_to_another_worker(tasks, hint, input, says):
    function = echo(tasks, hint)

    with pytest.raises(HandlerOutdated, match=says):
        function.handler(input, None)

    assert not function.received


def test_a_decorator_may_take_an_argument_that_its_function_lacks(tasks):
    def count(rows):
        return len(rows)

    handler = tasks.task(wraps(count)(lambda tenant, **others: count(**others))).handler

    assert handler({"rows": [], "tenant": 1}, None) == 0
    with pytest.raises(TypeError, match="has no len"):
        handler({"rows": 5, "tenant": 1}, None)
    with pytest.raises(HandlerOutdated, match=r"input\.unit"):
        handler({"rows": [], "tenant": 1, "unit": "kg"}, None)


def test_a_renamed_function_runs_the_tasks_of_its_old_name(tasks):
    old = tasks.queue.submit("repeat", {"value": str(ID)})
    function = echo(tasks, UUID, aliases=["repeat"], priority=3)

    assert function.result(finished(tasks, old)) == ID
    assert function.submit(ID).task_type == "echo"
    assert tasks.queue.submit("repeat", {"value": None}).priority == 3


@pytest.mark.parametrize("aliases", [7, [""], [print], ["echo"]])
def test_aliases_are_a_list_of_other_task_types(tasks, aliases):
    with pytest.raises(InvalidOptions):
        echo(tasks, int, aliases=aliases)


@pytest.mark.parametrize(("name", "alias"), [("repeat", "b"), ("a", "repeat"), ("a", "echo")])
def test_duplicate_task_name_or_alias_is_rejected(tasks, name, alias):
    echo(tasks, int, aliases=["repeat"])
    other = Registry()
    other.task(name, aliases=[alias])(lambda: None)

    with pytest.raises(ConfigurationError, match="already declared"):
        tasks.task(name, aliases=[alias])(lambda: None)
    with pytest.raises(ConfigurationError, match="already has a handler"):
        Worker(tasks.queue, tasks, other).drain()
    assert list(tasks.handlers) == ["echo"]


def test_a_rename_does_not_double_a_schedule(tasks):
    old = Registry(name="shop")
    old.periodic("@daily")(old.task("nightly")(lambda: None))
    renamed = tasks.task("digest", aliases=["nightly"])(lambda: None)

    with pytest.raises(ConfigurationError, match="name='nightly'"):
        tasks.periodic("@daily")(renamed)
    tasks.periodic("@daily", name="nightly")(renamed)
    for each in (old, tasks):
        sync_schedules(tasks.queue, [each.declaration()], prune=False)

    assert [(each.name, each.task_type) for each in tasks.queue.schedules] == [
        ("nightly", "digest")
    ]


@pytest.mark.parametrize(
    "key", [{"unique": True}, {"idempotency_key": "k", "idempotency_scope": "s"}]
)
def test_a_key_stays_reserved_across_a_rename(tasks, key):
    old = tasks.queue.submit("repeat", {"value": 1}, **key)
    function = echo(tasks, int, aliases=["repeat"], **key)

    assert function.submit(1).id == old.id
    finished(tasks, old)
    assert function.submit(1).task_type == ("echo" if "unique" in key else "repeat")
