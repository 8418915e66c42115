"""Fields left to their defaults: in keys, in copies of a task, and when classes change."""

from dataclasses import field, make_dataclass
from decimal import Decimal
from random import Random
from uuid import UUID, uuid4

import pytest
from pydantic import (
    BaseModel,
    Field,
    SecretStr,
    create_model,
    field_serializer,
    field_validator,
    model_validator,
)

from buquet import LossyValueWarning, Registry, Worker
from buquet.core import codec, defaults, transitions
from buquet.core.model import changed, input_with_field_flags
from tests.values.shop import DAY, PRICE, GiftLine, Line, Paid, Sent, echo, finished


class Patch(BaseModel):
    name: str = ""
    active: bool = True
    tags: list[str] = []


class Login(BaseModel):
    password: SecretStr


UNSET, SET = Patch(name="A"), Patch(name="A", active=True, tags=[])
Stamped = make_dataclass("Stamped", [("id", UUID, field(default_factory=uuid4))])
Left, Right = (make_dataclass(name, [(name, int, 0)]) for name in ("Left", "Right"))


def record(**more):
    fields = [(name, int, each) for name, each in more.items()]
    return make_dataclass("Order", [("price", Decimal), *fields])


def model(config=None, **more):
    fields = {name: (int, each) for name, each in more.items()}
    return create_model("Order", __config__=config, price=(Decimal, ...), **fields)


def strict_model(**more):
    return model({"extra": "forbid"}, **more)


def redeployed(tasks):
    tasks.queue.intake.handlers.maps[:] = [{}]
    new = Registry()
    new.bind(tasks.queue)
    return new


@pytest.mark.parametrize("make", [record, model])
@pytest.mark.parametrize("key", [{"unique": True}, {"idempotency_key": "a"}])
def test_a_key_survives_a_new_field_and_a_new_default(tasks, make, key):
    kinds = [make(count=1), make(count=1, fee=0), make(count=2)]

    found = [echo(redeployed(tasks), list[it], **key).submit([it(price=PRICE)]) for it in kinds]

    assert [task.is_duplicate for task in found] == [False, True, True]


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    ("hint", "values"),
    [
        (Patch, [UNSET, SET]),
        (Patch, [UNSET, SET.model_dump()]),
        (Paid | Sent, [Paid(DAY), Sent(DAY)]),
        (Line | GiftLine, [Line(PRICE), GiftLine(PRICE)]),
        (list[Left] | list[Right], [[Left()], [Right()]]),
        (Stamped, [Stamped(), Stamped(), {}]),
        (Login, [{"password": "a"}, {"password": "b"}]),
    ],
)
def test_calls_that_differ_keep_keys_of_their_own(tasks, hint, values, order):
    function = echo(tasks, hint, unique=True)

    assert len({function.submit(each).id for each in values[::order] * 2}) == len(values)


def test_stored_json_form_deduplicates_with_typed_call(tasks):
    task = echo(tasks, Line, unique=True).submit(Line(PRICE))

    for input in (task.input, {"value": {"price": "1.50"}}):
        assert tasks.queue.submit("echo", input).id == task.id


def test_equal_json_under_a_named_key_is_a_repeat(tasks):
    function = echo(tasks, Patch, unique="a")
    first = function.submit(UNSET)

    assert function.submit(SET).id == tasks.queue.submit("echo", first.input).id == first.id


@pytest.mark.parametrize(("first", "last"), [(SET, UNSET), (UNSET, SET)])
def test_a_debounce_and_its_copies_have_the_fields_of_the_last_call(tasks, first, last):
    function, queue = echo(tasks, Patch, unique="a", on_conflict="debounce"), tasks.queue
    function.submit(first)
    task = finished(tasks, function.submit(last))

    queue.cancel(copy := queue.resubmit(task.id).id)
    queue.change_many("resubmit", [copy])
    finished(tasks, task)

    assert [each.model_fields_set for each in function.received] == [last.model_fields_set] * 2


def test_stale_unset_field_flags_from_older_version_are_ignored(tasks):
    task = echo(tasks, Patch).submit(UNSET)
    facts = transitions.Facts(now=task.created_at, by="old")
    replaced = transitions.replace(task, facts, input=task.input, available_at=facts.now)
    other = changed(task, input={"value": task.input["value"] | {"active": False}})

    def unset(each):
        input = input_with_field_flags(changed(each, input_defaults=task.input_defaults))
        return defaults.members(input["value"], defaults.FIELD_UNSET_BIT)

    assert [*map(unset, (task, replaced, other))] == [{"active", "tags"}, set(), set()]


def test_a_prepared_input_may_be_edited(tasks):
    function = echo(tasks, Patch)
    task_type, input, _ = function.prepare(Patch())
    input["value"].update(active=False)

    finished(tasks, tasks.queue.submit(task_type, input))

    assert function.received[0].model_dump(exclude_unset=True) == {"active": False}


@pytest.mark.long
def test_a_large_input_leaves_its_batch_small(tasks, monkeypatch):
    function, patches = echo(tasks, list[Patch]), Random(1).choices([SET, UNSET], k=2000)

    task = finished(tasks, function.submit(patches))

    assert len(codec.encode_task(task)) < 4000
    assert [it.model_fields_set for it in function.result(task)] == [
        it.model_fields_set for it in patches
    ]
    monkeypatch.setattr(defaults, "MAX_NOTE_CHARS", 50)
    with pytest.warns(LossyValueWarning, match="too many unset fields"):
        assert not function.submit(patches[:200]).input_defaults


@pytest.mark.parametrize("make", [record, model, strict_model])
def test_a_removed_field_holds_up_only_the_tasks_that_passed_it(tasks, make):
    old, new = make(fee=0), make()
    function = echo(tasks, old | int)
    left, passed = function.submit(old(price=PRICE)), function.submit(old(price=PRICE, fee=1))
    function = echo(tasks := redeployed(tasks), new | int)

    assert function.result(finished(tasks, left)) == new(price=PRICE)
    assert "input.value.fee" in finished(tasks, passed).last_error


@pytest.mark.parametrize("take", [dict.pop, dict.get])
def test_a_validator_may_accept_a_former_name(tasks, take):
    class Order(BaseModel):
        price: Decimal
        charge: int = 0
        id: UUID = Field(default_factory=uuid4)

        @model_validator(mode="before")
        @classmethod
        def rename(cls, data):
            return {"charge": take(data, "fee"), **data} if "fee" in data else data

    old = model(fee=0, other=0)
    function = echo(tasks, old)
    calls = [{"fee": 7}, {"fee": 0}, {}, {"fee": 7, "other": 1}]
    *known, unknown = (function.submit(old(price=PRICE, **each)) for each in calls)
    function = echo(tasks := redeployed(tasks), Order)

    orders = [function.result(finished(tasks, each)) for each in known]
    assert [each.model_dump(exclude_unset=True).get("charge") for each in orders] == [7, 0, None]
    assert "input.value.other is not a field" in finished(tasks, unknown).last_error


@pytest.mark.parametrize(("fee", "event"), [(1, "deferred"), (0, "completed")])
def test_join_is_deferred_if_result_sets_a_field_unknown_to_its_code(tasks, fee, event):
    new = record(fee=0)
    part = finished(tasks, echo(tasks, new).submit(new(PRICE, fee)))
    function = echo(tasks := redeployed(tasks), record())
    join = tasks.task("join")(lambda: function.result(part).price).submit()

    Worker(tasks.queue, tasks, check=False).run(burst=True)

    assert tasks.queue.get(join.id).history[-1].event == event


def test_unset_optional_field_is_stored_if_its_serializer_gives_it_a_value(tasks):
    class Note(BaseModel):
        text: str | None = None

        @field_serializer("text")
        def blank_if_missing(self, text):
            return text or ""

        @field_validator("text")
        @classmethod
        def missing_if_blank(cls, text):
            return text or None

    task = echo(tasks, Note).submit(Note())

    assert task.input == {"value": {"text": ""}}
