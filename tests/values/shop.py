"""An application's types, and a function that takes any one of them."""

from dataclasses import dataclass, field
from datetime import date, datetime
from decimal import Decimal
from enum import Enum, Flag, IntEnum, StrEnum
from typing import Generic, Literal, NamedTuple, NewType, NotRequired, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import pydantic

from buquet import Worker

T = TypeVar("T")
OrderId = NewType("OrderId", UUID)
Size = StrEnum("Size", ["S", "M"])
Level = IntEnum("Level", ["LOW", "HIGH"])
Right = Flag("Right", ["READ", "WRITE"])
Vat = Enum("Vat", {"FULL": Decimal("0.19"), "SPLIT": (7, 19)})

ID = UUID(int=7)
DAY = date(2030, 1, 2)
PRICE = Decimal("1.50")
BERLIN = ZoneInfo("Europe/Berlin")


@dataclass(frozen=True)
class Line:
    price: Decimal
    size: Size = Size.S


@dataclass(frozen=True)
class GiftLine(Line):
    note: str = ""


@attrs.frozen
class Account:
    _key: UUID
    opened: date = attrs.field(kw_only=True)


@dataclass
class Category:
    children: list["Category"]


@dataclass
class Box(Generic[T]):
    items: list[T]


@dataclass
class DayBox(Box[date]):
    pass


@dataclass(frozen=True)
class Ticket:
    number: int = field(init=False, default_factory=iter(range(10**6)).__next__)


@dataclass
class Cents:
    amount: int

    def __post_init__(self):
        if self.amount < 0:
            raise ValueError("it is negative")
        self.amount *= 100


@dataclass
class Paid:
    on: date
    event: Literal["paid"] = "paid"


@dataclass
class Sent:
    on: date
    event: Literal["sent"] = "sent"


class Stay(NamedTuple):
    start: date
    nights: int


class Row(TypedDict):
    id: UUID
    due: NotRequired[date]


class Customer(pydantic.BaseModel):
    id: UUID = pydantic.Field(alias="customerId")
    tags: set[int] = set()
    size: Size = Size.S
    seen: datetime | None = None
    password: pydantic.SecretStr | None = None
    friend: "Customer | None" = None


class Vip(Customer):
    level: int = 1


def echo(tasks, hint, **options):
    """Declare a function that takes and returns a type, and keeps what it gets in `received`."""

    def function(value):
        function.received.append(value)
        return value

    function.received = []
    function.__annotations__ = {"value": hint, "return": hint}
    return tasks.task("echo", **options)(function)


def finished(tasks, task):
    Worker(tasks.queue, tasks, check=False).drain()
    return tasks.queue.get(task.id)
