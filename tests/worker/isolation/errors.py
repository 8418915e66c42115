"""Handlers that raise what pickle can't carry."""

import threading

import attrs
from botocore.errorfactory import ClientExceptionsFactory
from botocore.model import ServiceModel

from buquet import PermanentError, Registry, RescheduleError

tasks = Registry()


def no_such_key() -> type[Exception]:
    """Make another class as `client.exceptions.NoSuchKey` is made."""
    shapes = {"NoSuchKey": {"type": "structure", "members": {}, "exception": True}}
    model = ServiceModel({"metadata": {}, "shapes": shapes}, "s3")
    return ClientExceptionsFactory().create_client_exceptions(model).NoSuchKey


RETRIED, HOPELESS, UNLISTED = no_such_key(), no_such_key(), no_such_key()


class Picky(OSError):
    def __new__(cls, *, code: int) -> Picky:
        return super().__new__(cls, code, "picky")

    def __init__(self, *, code: int) -> None:
        super().__init__(code, "picky")


def errors() -> dict[str, BaseException]:
    class Both(KeyError, PermanentError):
        pass

    class Derived(RETRIED):
        pass

    class Later(RescheduleError):
        delay_seconds = 600
        extend_expiration_seconds = None

        def __init__(self) -> None:
            pass

    @attrs.define
    class Slotted(RescheduleError):
        lock: object = attrs.field(factory=threading.Lock)

    return {
        "retried": RETRIED({}, "GetObject"),
        "hopeless": HOPELESS({"Error": {"Code": "NoSuchKey"}}, "GetObject"),
        "unlisted": UNLISTED({}, "GetObject"),
        "derived": Derived({}, "GetObject"),
        "both": Both("no"),
        "picky": Picky(code=5),
        "later": Later(),
        "slotted": Slotted(600),
        "group": ExceptionGroup("all", [Picky(code=5), ExceptionGroup("inner", [Both()])]),
    }


def throw(how: str) -> None:
    raise errors()[how]


tasks.task(
    "throw",
    isolate=True,
    retry_on=(RETRIED, HOPELESS, KeyError, Picky, ExceptionGroup),
    give_up_on=HOPELESS,
)(throw)


@tasks.task("shout", isolate=True, max_retries=0)
def shout(where: str) -> None:
    huge, error = ValueError(f"start{'x' * 1_000_000}end"), RuntimeError()
    match where:
        case "message":
            raise huge
        case "member":
            raise ExceptionGroup("all", [huge])
        case "cause":
            error.__cause__ = huge
        case "context":
            error.__context__ = huge
        case "note":
            error.add_note(str(huge))
    raise error
