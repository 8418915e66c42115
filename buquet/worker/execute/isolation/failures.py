"""Carries an exception from a child to its worker.

Pickle alone would lose the traceback, and fails for the many exceptions that hold a connection or
whose `__init__` does not take their own `args`. The class must arrive anyway: `retry_on` needs it.
"""

from __future__ import annotations

import traceback
from contextlib import suppress

from attrs import frozen

from buquet.worker.execute.isolation.references import SCRIPT, try_dumps, try_loads
from buquet.worker.execute.tracebacks import (
    ChildTraceback,
    describe,
    exc_info,
    summary,
    traceback_of,
)


@frozen(kw_only=True)
class Failure:
    """An exception, pickled as a whole and in parts. None stands for what can't be pickled."""

    whole: bytes | None
    classes: list[bytes | None]
    """Its class, and then the base classes."""
    args: bytes | None
    attributes: dict[str, bytes | None]
    summary: str
    origin: ChildTraceback

    @classmethod
    def of(cls, error: BaseException, handler: str) -> Failure:
        """Take apart what the handler with this name has raised."""
        info = exc_info(error)
        logged = "".join(traceback.format_exception(*info)) if info else ""
        stored = traceback_of(error).replace(f"{SCRIPT}.", "__main__.")
        return cls(
            whole=try_dumps(error),
            classes=[
                try_dumps(each) for each in type(error).mro() if issubclass(each, BaseException)
            ],
            args=try_dumps(error.args),
            attributes={name: try_dumps(value) for name, value in vars(error).items()},
            summary=summary(error),
            origin=ChildTraceback(describe(error, handler), stored, logged),
        )

    def rebuild(self) -> BaseException:
        """Return the closest possible copy, with the child's traceback as its cause."""
        error = try_loads(self.whole)
        if not isinstance(error, BaseException) or summary(error) != self.summary:
            error = self._assemble()
        BaseException.__setattr__(error, "__cause__", self.origin)  # its class may be frozen
        return error

    def _assemble(self) -> BaseException:
        args = try_loads(self.args) or (self.summary.partition(": ")[2],)
        for kind in filter(None, map(try_loads, self.classes)):
            with suppress(Exception):
                error: BaseException = kind.__new__(kind, *args)
                BaseException.__init__(error, *args)
                vars(error).update(
                    {name: try_loads(each) for name, each in self.attributes.items()}
                )
                return error
        return BaseException(self.summary)
