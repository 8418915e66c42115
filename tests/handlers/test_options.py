"""Names each place that an option of a submit still needs, once it is declared."""

import pickle

import pytest
from attrs import fields_dict

from buquet import Registry, Schedule, Task, connect
from buquet.handlers.options import INHERITED_OPTIONS, SubmitOptions
from buquet.handlers.resolve import Terms
from buquet.testing import FakeClock
from tests.support.values import OPTION_EXAMPLES

CONVERTED = {
    *("ttl", "ttl_seconds", "expires_at", "schedule_at", "delay"),
    *("depends_on", "on_dependency_failure", "queue_name", "order_key"),
    *("unique", "unique_for", "on_conflict"),
    *("idempotency_key", "idempotency_ttl", "idempotency_scope"),
}
"""The options that have code and tests of their own."""

KEPT = sorted(SubmitOptions.__annotations__.keys() - CONVERTED)


@pytest.mark.parametrize("name", KEPT)
def test_option_is_declared_in_every_class_that_needs_it(name):
    term = fields_dict(Terms).get(name)
    assert term, "Add a field to Terms in handlers/resolve.py, or a submit drops the option."
    assert "check" in term.metadata, "Give its field of Terms a check, or a submit drops it."
    holders = {Task: "core/model.py"}
    if name in INHERITED_OPTIONS:
        holders[Schedule] = "core/schedule.py"
    for kind, path in holders.items():
        field = fields_dict(kind).get(name)
        assert field, f"Add a field to {kind.__name__} in {path}."
        assert field.default == term.default, f"Give it the default of Terms in {path}."
    assert name in OPTION_EXAMPLES, "Add a value to EXAMPLES in this file."


@pytest.mark.parametrize(("name", "value"), OPTION_EXAMPLES.items())
def test_an_option_is_stored_and_resubmitted(name, value):
    queue = connect("memory:")

    task = queue.cancel(queue.submit("job", **{name: value}).id)
    copy = queue.get(queue.resubmit(task.id).id)

    assert getattr(task, name) == value != getattr(queue.submit("job"), name)
    assert getattr(copy, name) == value, "Declare it in InheritedOptions in handlers/options.py."


@pytest.mark.parametrize("name", INHERITED_OPTIONS)
def test_the_runs_of_a_schedule_get_its_option(name):
    queue, tasks = connect("memory:", clock=FakeClock()), Registry()
    tasks.periodic(every=120, **{name: OPTION_EXAMPLES[name]})(tasks.task("job")(lambda: None))

    queue.schedules.declare(tasks.schedules["job"])
    queue.schedules.trigger("job")

    assert [getattr(run, name) for run in queue.list()] == [OPTION_EXAMPLES[name]] * 2


@pytest.mark.parametrize("name", KEPT)
def test_a_pickle_from_before_an_option_gets_its_default(name):
    task = connect("memory:").submit("job")
    older = pickle.loads(pickle.dumps(task))
    del vars(older)[name]

    assert pickle.loads(pickle.dumps(older)) == task
