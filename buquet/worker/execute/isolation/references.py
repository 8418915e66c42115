"""Names an object of one process, so that another can find its own copy."""

from __future__ import annotations

import importlib
import inspect
import io
import pickle
import sys
from contextlib import suppress
from types import ModuleType
from typing import Any

from attrs import frozen

SCRIPT = "__mp_main__"
"""The name of the worker's script in a child, as in `multiprocessing`."""


class NotImportable(Exception):
    """Raised for an object that only the other process has."""


@frozen
class Reference:
    """Locates an object by the module-level variables that hold it, or else by its pickle."""

    name: str
    variables: tuple[tuple[str, str], ...]
    pickled: bytes | None

    @classmethod
    def to(cls, value: object) -> Reference:
        """Create a reference. Only `find` can tell whether it works in the other process."""
        is_data = isinstance(value, str | list | tuple | set | frozenset | None)
        return cls(name_of(value), () if is_data else _variables_of(value), try_dumps(value))

    def find(self) -> Any:
        """Import the object, or raise `NotImportable`."""
        for module, variable in self.variables:
            with suppress(ImportError, AttributeError):
                found = getattr(importlib.import_module(module), variable)
                if name_of(found) == self.name:  # not a placeholder that a main block replaces
                    return found
        found = try_loads(self.pickled)
        if name_of(found) != self.name:
            raise NotImportable(self.name)
        return found


def name_of(value: object) -> str:
    """Return the dotted name of a function, or of an object's class, as the worker knows it."""
    is_code = inspect.isroutine(value) or inspect.isclass(value)
    # Any object with `__get__` counts as a routine, as a `partial` does since Python 3.14.
    named: Any = value if is_code and hasattr(value, "__qualname__") else type(value)
    return f"{getattr(named, '__module__', '')}.{named.__qualname__}".replace(SCRIPT, "__main__")


def _variables_of(value: object) -> tuple[tuple[str, str], ...]:
    return tuple(
        (name, variable)
        for name, module in sys.modules.copy().items()
        if type(module) is ModuleType  # a look at a lazy one would import it
        for variable, held in vars(module).copy().items()
        if held is value
    )


def try_dumps(value: object) -> bytes | None:
    """Return the pickle of a user's object, or None if it has none."""
    try:
        return pickle.dumps(value)
    except Exception:  # noqa: BLE001 -- whatever its __reduce__ raises
        return None


def try_loads(pickled: bytes | None) -> Any:
    """Unpickle the result of `try_dumps`; None if that fails in this process."""
    try:
        return pickled and _Unpickler(io.BytesIO(pickled)).load()
    except Exception:  # noqa: BLE001 -- whatever its constructor raises
        return None


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        return super().find_class("__main__" if module == SCRIPT else module, name)
