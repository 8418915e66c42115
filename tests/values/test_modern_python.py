"""Arguments and results that use frozendict, sentinels, type parameters or deferred annotations."""

import sys
from dataclasses import dataclass, field
from decimal import Decimal
from functools import wraps
from types import ModuleType
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, NotRequired, TypedDict
from uuid import UUID

import attrs
import pydantic
import pytest

from buquet import InvalidPayload
from buquet.testing import assert_submitted
from tests.values.shop import ID, PRICE, echo, finished

if TYPE_CHECKING:
    from shop import Tags

UNSET = sentinel("UNSET")


@dataclass(frozen=True)
class Invoice:
    id: UUID


@dataclass
class Settings:
    limits: frozendict[str, Decimal] = field(default=frozendict())


def round_trip(tasks, hint, value):
    """Return what the handler got, and its result."""
    function = echo(tasks, hint)
    task = finished(tasks, function.submit(value))
    assert task.status == "completed", task.last_error
    return function.received[0], function.result(task)


# --- frozendict


@pytest.mark.parametrize("hint", [Any, dict, dict[str, Any]])
def test_frozendict_arrives_as_dict_without_its_annotation(tasks, hint):
    value = frozendict(a=[frozendict(b=1)])

    for arrived in round_trip(tasks, hint, value):
        assert repr(arrived) == "{'a': [{'b': 1}]}"


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (frozendict, frozendict(a=1)),
        (frozendict[UUID, Invoice], frozendict({ID: Invoice(ID)})),
        (frozendict[str, int] | None, frozendict(a=1)),
        (set[frozendict[str, int]], {frozendict(a=1)}),
        (Settings, Settings(frozendict(day=PRICE))),
        (Settings, Settings()),
    ],
    ids=str,
)
def test_annotation_restores_a_frozendict(tasks, hint, value):
    assert list(map(repr, round_trip(tasks, hint, value))) == [repr(value)] * 2


def test_frozendict_refuses_keys_that_would_change(tasks):
    with pytest.raises(InvalidPayload, match="keys must be strings"):
        echo(tasks, Any).submit(frozendict({1: "one"}))


def test_frozendict_holds_the_arguments_of_a_call_by_name(tasks):
    function = echo(tasks, Invoice)
    arguments = frozendict(value=Invoice(ID))

    first = tasks.queue.submit("echo", arguments, unique=True)
    [second] = function.using(unique=True).submit_many([arguments])

    assert second.id == first.id
    assert_submitted(tasks.queue, "echo", arguments)
    assert finished(tasks, first).status == "completed"
    assert function.received == [Invoice(ID)]


# --- sentinels


@dataclass
class Patch:
    invoice: Invoice | UNSET = UNSET
    note: str | UNSET | None = UNSET


@attrs.define
class AttrsPatch:
    invoice: Invoice | UNSET = UNSET
    note: str | UNSET | None = UNSET


class TuplePatch(NamedTuple):
    invoice: Invoice | UNSET = UNSET
    note: str | UNSET | None = UNSET


class ModelPatch(pydantic.BaseModel):
    invoice: Invoice = UNSET
    note: str | None = UNSET


@pytest.mark.parametrize("kind", [Patch, AttrsPatch, TuplePatch, ModelPatch])
@pytest.mark.parametrize("given", [{}, {"note": None}, {"invoice": Invoice(ID)}], ids=str)
def test_field_keeps_its_default_sentinel(tasks, kind, given):
    for arrived in round_trip(tasks, kind, kind(**given)):
        assert {"invoice": arrived.invoice, "note": arrived.note} == {
            "invoice": UNSET,
            "note": UNSET,
        } | given


def test_argument_that_is_its_default_sentinel_is_left_out(tasks):
    @tasks.task
    def rename(name: str | UNSET = UNSET):
        return name is UNSET

    task = finished(tasks, rename.submit(UNSET))

    assert (task.input, task.output) == ({}, True)


def test_sentinel_that_no_default_restores_is_refused(tasks):
    with pytest.raises(InvalidPayload, match=r"input\.value\.note is of type sentinel"):
        echo(tasks, Patch).submit(Patch(note=sentinel("OTHER")))


# --- type parameters


@dataclass(frozen=True)
class Special(Invoice):
    pass


@dataclass
class Box[T: Invoice]:
    item: T


@dataclass
class Crate[U: Invoice](Box[U]):
    pass


def test_type_parameter_stands_for_its_bound_or_constraints(tasks):
    @tasks.task
    def file[T: Invoice, N: (Decimal, int), S: Invoice](one: T, many: list[T], n: N, s: "S") -> T:
        assert (many, n, s) == ([Invoice(ID)], PRICE, Invoice(ID))
        return one

    task = finished(tasks, file.submit(Invoice(ID), [Invoice(ID)], PRICE, Invoice(ID)))

    assert file.result(task) == Invoice(ID)


@pytest.mark.parametrize(
    ("hint", "value"), [(Box, Box(Invoice(ID))), (Crate[Special], Crate(Special(ID)))], ids=str
)
def test_generic_class_uses_the_bound_unless_it_is_given_a_type(tasks, hint, value):
    assert round_trip(tasks, hint, value) == (value, value)


# --- names that only a type checker knows


@dataclass
class Order:
    invoice: Invoice
    tags: Tags
    more: dict[UUID, Tags] | None = None


@dataclass
class QuotedOrder:
    invoice: "Invoice"
    tags: "Tags"
    more: "dict[UUID, Tags] | None" = None


@attrs.define
class AttrsOrder:
    invoice: Invoice
    tags: Tags
    more: dict[UUID, Tags] | None = None


class TupleOrder(NamedTuple):
    invoice: Invoice
    tags: Tags
    more: dict[UUID, Tags] | None = None


class DictOrder(TypedDict):
    invoice: Invoice
    tags: Tags
    more: NotRequired[dict[UUID, Tags]]


@pytest.mark.parametrize("kind", [Order, QuotedOrder, AttrsOrder, TupleOrder, DictOrder])
def test_field_of_an_unknown_type_takes_json_and_the_others_keep_their_types(tasks, kind):
    value = kind(invoice=Invoice(ID), tags=["new", PRICE], more={ID: ["old"]})

    assert list(map(repr, round_trip(tasks, kind, value))) == [repr(value)] * 2


def test_object_in_a_field_of_an_unknown_type_is_refused_with_the_missing_name(tasks):
    with pytest.raises(InvalidPayload, match="name 'Tags' is not defined"):
        echo(tasks, Order).submit(Order(Invoice(ID), tags=Invoice(ID)))


def test_other_names_in_an_annotation_with_an_unknown_one_still_convert(tasks):
    @tasks.task
    def file(one: Annotated[Invoice, Tags(1)], pair: tuple[UUID, Tags], many: "dict[UUID, Tags]"):
        assert (one, pair, many) == (Invoice(ID), (ID, 1), {ID: 1})

    by_name = {"one": {"id": str(ID)}, "pair": [str(ID), 1], "many": {str(ID): 1}}
    submitted = [file.submit(Invoice(ID), (ID, 1), {ID: 1}), file.submit(**by_name)]

    assert [finished(tasks, task).status for task in submitted] == ["completed"] * 2


# --- extra items and schemas


class Invoices(TypedDict, extra_items=Invoice):
    total: int


def test_extra_items_of_a_typed_dict_are_restored(tasks):
    value = {"total": 1, "first": Invoice(ID)}

    assert round_trip(tasks, Invoices, value) == (value, value)


@pytest.mark.parametrize(
    ("schema", "valid", "name"),
    [
        (Patch, {"invoice": Invoice(ID)}, "invoice"),
        (AttrsPatch, {"note": None}, "note"),
        (Order, {"invoice": Invoice(ID), "tags": [1]}, "invoice"),
        (QuotedOrder, {"invoice": Invoice(ID), "tags": [1]}, "invoice"),
        (AttrsOrder, {"invoice": Invoice(ID), "tags": [1]}, "invoice"),
        (DictOrder, {"invoice": Invoice(ID), "tags": [1]}, "invoice"),
        (DictOrder, {"invoice": Invoice(ID), "tags": [1]}, "unknown"),
        (Order, {"invoice": Invoice(ID), "tags": [1]}, "unknown"),
        (Invoices, {"total": 1, "first": Invoice(ID)}, "first"),
    ],
)
def test_schema_checks_such_a_class(tasks, schema, valid, name):
    function = tasks.task("check", input_schema=schema)(lambda **_: None)

    assert finished(tasks, function.submit(**valid)).status == "completed"
    with pytest.raises(InvalidPayload, match=name):
        function.submit(**valid | {name: 1.5})


@pytest.fixture
def define(tasks, tmp_path, monkeypatch):
    """Return a function that runs code in a module, which can import the module `ledgers`."""
    module = ModuleType("billing")
    vars(module).update(tasks=tasks, dataclass=dataclass, wraps=wraps)
    monkeypatch.setitem(sys.modules, "billing", module)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "ledgers.py").write_text("import attrs\n@attrs.frozen\nclass Entry:\n    n: int")

    def run(code):
        exec(code, vars(module))
        return module

    yield run
    sys.modules.pop("ledgers", None)


def test_field_gets_its_type_once_the_module_has_defined_it(tasks, define):
    define("@dataclass\nclass Outer:\n    inner: Inner | None")
    module = define("@tasks.task\ndef name(outer: Outer): return type(outer.inner).__name__")
    module.name.submit(module.Outer(None))

    define("@dataclass\nclass Inner:\n    n: int")

    assert finished(tasks, module.name.submit(module.Outer(module.Inner(1)))).output == "Inner"


# --- lazy imports

LAZY_TASKS = """
lazy from ledgers import Entry

def logged(function):
    return wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))

@tasks.task(order_per="account")
@logged
def book(account: int, entries: list[Entry], context) -> Entry:
    return entries[0]

@tasks.task
def first(account: int) -> Entry: ...

@tasks.on_failed
def report(task: Entry): ...
"""


def test_lazy_import_in_an_annotation_waits_until_a_value_needs_it(tasks, define):
    module = define(LAZY_TASKS)
    module.first.using(delay=60).submit(7)
    assert "ledgers" not in sys.modules

    task = finished(tasks, module.book.submit(7, [{"n": 1}]))

    assert module.book.result(task) == sys.modules["ledgers"].Entry(1)


def test_attempt_fails_if_the_lazy_import_of_an_arguments_type_does(tasks, define):
    module = define("lazy from absent import Entry\n@tasks.task\ndef book(entry: Entry): ...")

    task = finished(tasks, module.book.submit({"n": 1}))

    assert task.last_error.startswith("ModuleNotFoundError: No module named 'absent'")
