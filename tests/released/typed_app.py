"""Task functions with types, limits and dependencies, and the calls in the stored queues."""

from dataclasses import dataclass
from datetime import UTC, date, datetime, time
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic import BaseModel, Field

from buquet import Limit, Registry

tasks = Registry()
mixed_tasks = Registry()
result_tasks = Registry()


@dataclass
class Line:
    price: Decimal
    count: int = 1


class Customer(BaseModel):
    id: UUID
    full_name: str = Field(alias="fullName")
    active: bool = True
    note: str | None = None


@dataclass
class Bill:
    customer: Customer
    lines: list[Line]
    due: date


ANN = Customer(id=UUID(int=7), fullName="Ann")
BILL = Bill(ANN, [Line(Decimal("9.90")), Line(Decimal(2), 3)], date(2030, 1, 31))
UNANNOTATED = [
    UUID(int=7),
    str(UUID(int=7)),
    datetime(2030, 1, 31, 9, 30, 0, 250, tzinfo=UTC),
    datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
    datetime.fromisoformat("2030-01-31T09:30"),
    {"day": date(2030, 1, 31), "hour": time(9, 30), "note": "2030-01-31"},
    Decimal("9.90"),
    b"\x00\xff",
]
"""Values that need no annotation since 0.12, among strings that look like them."""

BYTES = b"\x00\xfe\xff"
LABEL = [UUID(int=7), [date(2030, 1, 31), "2030-01-31"], {"net": Decimal("9.90"), "raw": BYTES}]
"""Arguments that `str`, `list` and `dict` annotations accept since 0.13."""

CELERY_VALUES = [UUID(int=7), Decimal("9.90"), datetime(2030, 1, 31, 9, 30, tzinfo=UTC), "zoë"]


@tasks.task("bill")
def bill(customer: Customer, lines: list[Line], due: date = BILL.due) -> Bill:
    return Bill(customer, lines, due)


@tasks.task("greet")
def greet(customer: Customer) -> Customer:
    return customer


@tasks.task("digest", limit=Limit("digest", rate="1/h", per="user"))
def digest(user):
    return user


@tasks.task("join")
def join(context):
    return [each.status for each in context.dependencies]


@tasks.task("refresh", unique=True)
def refresh(full=False):
    return full


@tasks.task("show")
def show(values, padding=""):
    return repr(values)


@mixed_tasks.task("pack")
def pack(head: bytes, parts: list[bytes]) -> bytes:
    return b"|".join([head, *parts])


@mixed_tasks.task("label")
def label(id: str, days: list, prices: dict):
    return repr([id, days, prices])


@mixed_tasks.task("thumbnail")
def thumbnail():
    return BYTES


@result_tasks.task("sample")
def sample(padding=""):
    return [UNANNOTATED, padding]


def prepare_mixed_values():
    """Return calls whose annotations and values only go together since 0.13."""
    producer = Registry()
    bare_pack = producer.task("pack")(lambda head, parts: None)
    bare_label = producer.task("label")(lambda id, days, prices: None)
    return {
        "annotated bytes": pack.prepare(BYTES, [b"a", b""]),
        "bytes from a bare producer": bare_pack.prepare(BYTES, [b"a", b""]),
        "JSON annotations": label.prepare(*LABEL),
        "JSON annotations only on the worker": bare_label.prepare(*LABEL),
        "bytes as a bare result": thumbnail.prepare(),
    }


def submit_with_keys(queue):
    from tests.released.django_app import sync

    once = sync.using(unique=True)
    return {
        "typed unique": bill.using(unique=True).submit(ANN, BILL.lines),
        "typed idempotent": bill.using(idempotency_key="bill-1").submit(ANN, BILL.lines),
        "unique without input": queue.submit("refresh"),
        "django unique by position": once.enqueue(1),
        "django unique by name": once.enqueue(user=2),
        "django unique with a default": once.enqueue(3, full=False),
        "django unique all by position": once.enqueue(4, True),
        "django unique key": sync.using(unique="five").enqueue(5),
        "django idempotent": sync.using(idempotency_key="six").enqueue(6),
        "django scoped": sync.using(idempotency_key="seven", idempotency_scope="shop").enqueue(7),
        "django unique in bulk": queue.submit_many([sync.prepare(8)], unique=True)[0],
    }
