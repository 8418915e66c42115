"""Carries the result of an attempt from a child to its worker: an output, or an exception.

Pickle alone would lose the traceback, and fails for the many exceptions that hold a connection or
whose `__init__` does not take their own `args`. The class must arrive anyway: `retry_on` needs it.
"""

import inspect
import traceback
from contextlib import suppress
from itertools import compress
from typing import Any

from attrs import evolve, fields_dict, frozen

from buquet.errors import RescheduleError
from buquet.handlers.handler import Handler
from buquet.worker.execute.isolation.channel import (
    CHILD_MAIN_MODULE_NAME,
    name_of,
    try_dumps,
    try_loads,
)
from buquet.worker.execute.tracebacks import (
    ChildTraceback,
    describe,
    exc_info,
    exception_group_members,
    look_alike_class,
    summary,
    traceback_of,
)


@frozen
class AttemptResultMessage:
    """A child's message that the attempt is over, with its output or exception."""

    output: Any = None
    failure: PickledError | None = None
    has_leftover_processes: bool = False
    ran_seconds: float | None = None
    has_changed_pauses: bool = False
    memory_excess: str = ""


@frozen(kw_only=True)
class ErrorClass:
    """Identifies an exception class across processes, even if it was made at run time."""

    pickled: bytes | None
    module: str
    qualname: str
    bases: list[ErrorClass]
    retry_class_matches: list[bool]
    """For each class in the handler's `retry_on` and `give_up_on` that has this class's name,
    whether it is this very class. That lets the worker tell classes with one name apart."""

    @classmethod
    def of(cls, kind: type, handler: Handler) -> ErrorClass:
        """Describe an exception class in the child, so that the worker can find the same class."""
        return cls(
            pickled=try_dumps(kind),
            module=str(kind.__module__).replace(CHILD_MAIN_MODULE_NAME, "__main__"),
            qualname=kind.__qualname__,
            bases=[cls.of(each, handler) for each in _exception_bases(kind)],
            retry_class_matches=[
                each is kind for each in _retry_classes_named(name_of(kind), handler)
            ],
        )

    def find(self, handler: Handler) -> Any:
        """Return this class in the worker, or else make a class with the same name and bases."""
        if found := try_loads(self.pickled):
            return found
        name = f"{self.module}.{self.qualname}"
        listed = _retry_classes_named(name, handler)
        # If a script's main block sets `retry_on` or `give_up_on`, the child lacks those options
        # and reports no matches. In that case, use the first class with the right name.
        if same := next(compress(listed, self.retry_class_matches or [True]), None):
            return same
        bases = [each.find(handler) for each in self.bases]
        alike = [
            kind
            for kind in bases[0].__subclasses__()
            if name_of(kind) == name and _exception_bases(kind) == bases and kind not in listed
        ]
        if len(alike) == 1:
            return alike[0]
        with suppress(Exception):  # a base may refuse subclasses
            return look_alike_class(self.module, self.qualname, *(alike or bases))
        return bases[0]


def _exception_bases(kind: type) -> list[type]:
    return [each for each in kind.__bases__ if issubclass(each, BaseException)]


def _retry_classes_named(name: str, handler: Handler) -> list[type]:
    kinds: list[type] = []
    for option in ("retry_on", "give_up_on"):
        given = handler.options.get(option, ())
        kinds.extend(given if isinstance(given, tuple) else [given])
    return [kind for kind in kinds if name_of(kind) == name]


@frozen(kw_only=True)
class PickledError:
    """An exception, pickled as a whole and in parts. Parts that can't be pickled are None."""

    whole: bytes | None
    kind: ErrorClass
    args: bytes | None
    attributes: dict[str, bytes | None]
    members: list[PickledError]
    summary: str
    origin: ChildTraceback | None = None

    @classmethod
    def of(cls, error: BaseException, handler: Handler) -> PickledError:
        """Serialize a handler's exception."""
        info = exc_info(error)
        logged = "".join(traceback.format_exception(*info)) if info else ""
        stored = traceback_of(error).replace(f"{CHILD_MAIN_MODULE_NAME}.", "__main__.")
        origin = ChildTraceback(describe(error, handler.name), stored, logged)
        return evolve(cls._pickle_parts(error, handler), origin=origin)

    @classmethod
    def _pickle_parts(cls, error: BaseException, handler: Handler) -> PickledError:
        members = [cls._pickle_parts(each, handler) for each in exception_group_members(error)]
        return cls(
            whole=None if members else try_dumps(error),
            kind=ErrorClass.of(type(error), handler),
            args=try_dumps(
                (error.message,) if isinstance(error, BaseExceptionGroup) else error.args
            ),
            attributes={name: try_dumps(value) for name, value in _attributes(error).items()},
            members=members,
            summary=summary(error),
        )

    def rebuild(self, handler: Handler) -> BaseException:
        """Return the closest possible copy, with the child's traceback as its cause."""
        kind = self.kind.find(handler)
        error: BaseException = try_loads(self.whole)
        if type(error) is not kind or summary(error) != self.summary:
            error = self._rebuild_from_parts(kind, handler)
        BaseException.__setattr__(error, "__cause__", self.origin)  # its class may be frozen
        return error

    def _rebuild_from_parts(self, kind: Any, handler: Handler) -> BaseException:
        args = try_loads(self.args) or (self.summary.partition(": ")[2],)
        if self.members:
            args = (*args, [each.rebuild(handler) for each in self.members])
        for base in kind.__mro__:  # its own `__new__` may want other arguments
            with suppress(Exception):
                error: BaseException = base.__new__(kind, *args)
                BaseException.__init__(error, *args)
                for name, pickled in self.attributes.items():
                    with suppress(Exception):  # read-only
                        BaseException.__setattr__(error, name, try_loads(pickled))
                return error
        return BaseException(self.summary)


def _attributes(error: BaseException) -> dict[str, Any]:
    """Return an error's attributes, including `__slots__` and a `RescheduleError`'s fields."""
    names = [name for name, _ in inspect.getmembers(type(error), inspect.ismemberdescriptor)]
    held = {name: value for name in names if (value := getattr(error, name, None)) is not None}
    # Include fields that are None too, or the error that the worker rebuilds would lack them.
    if isinstance(error, RescheduleError):
        held |= {name: getattr(error, name, None) for name in fields_dict(RescheduleError)}
    if isinstance(error, AttributeError):
        held.pop("obj", None)  # pickling it could run a query, or copy gigabytes
    return held | vars(error)
