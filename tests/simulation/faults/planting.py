"""Plants a fault in the running process, by replacing one named part of buquet."""

import pkgutil
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial, partialmethod
from types import FunctionType, MemberDescriptorType, ModuleType
from typing import Any
from unittest import mock

from attrs import field, frozen

Target = Callable[..., Any] | property | MemberDescriptorType | tuple[object, str]


@frozen
class Fault:
    """A replacement for a function, method, property or constant."""

    name: str
    target: Target
    """The function, method or property itself, so that an editor finds it when you rename it.
    Anything else is given as its owner and its name. A constant, or a name that a module has
    imported, is replaced for that module only."""
    replacement: Any
    """The new value of a constant. Otherwise a function, which is called with the original and
    then the arguments."""

    def planted(self) -> AbstractContextManager[object]:
        """Return a context in which buquet has this fault.

        Raises:
            AttributeError: if the target does not exist.
        """
        owner, name = _owner_and_name(self.target)
        old, new = getattr(owner, name), self.replacement
        if isinstance(old, property):
            return mock.patch.object(owner, name, property(partial(new, old.fget)))
        if isinstance(old, MemberDescriptorType):  # a cached property of a class with slots
            return mock.patch.object(owner, name, property(partial(new, old.__get__)))
        if not isinstance(owner, ModuleType):
            method = partialmethod(lambda *arguments, **options: new(old, *arguments, **options))
            return mock.patch.object(owner, name, method)
        if isinstance(old, FunctionType) and old.__module__ == owner.__name__:
            return _redirected(old, new)
        return _rebound(owner, name, partial(new, old) if callable(old) else new)


def _owner_and_name(target: Target) -> tuple[object, str]:
    if isinstance(target, tuple):
        return target
    if isinstance(target, MemberDescriptorType):
        return target.__objclass__, target.__name__
    function = target.fget if isinstance(target, property) else target
    path, _, name = function.__qualname__.rpartition(".")
    return pkgutil.resolve_name(f"{function.__module__}:{path}"), name


@frozen
class SimulatedFault(Fault):
    """A fault that the simulation must find."""

    breaks: str
    """The guarantee or rule that the witness must name, as a regular expression."""
    family: str
    """The family of plans that finds it."""
    spins: bool = False
    """Whether it shows as a thread that goes round without end. That is then reported sooner."""


@frozen
class Catalog:
    """The faults that one family of plans finds."""

    family: str
    faults: list[SimulatedFault] = field(factory=list)

    def add(
        self, breaks: str, name: str, target: Target, replacement: Any, spins: bool = False
    ) -> None:
        """Add a fault."""
        self.faults.append(SimulatedFault(name, target, replacement, breaks, self.family, spins))

    def wrap(
        self, breaks: str, name: str, target: Target, spins: bool = False
    ) -> Callable[[Any], None]:
        """Add a fault whose replacement is the decorated function."""
        return partial(self.add, breaks, name, target, spins=spins)


def returns(value: Any) -> Callable[..., Any]:
    """Return a stub."""
    return lambda *_, **__: value


skip = returns(None)


def only_once(function: Callable[..., Any], then: Any) -> Callable[..., Any]:
    """Return a function that is the given one on its first call, and afterwards a stub."""
    left = [function]
    return lambda *arguments: left.pop()(*arguments) if left else then


def altered(subject: Any, path: str, value: Any) -> Any:
    """Return a view of an object in which one attribute, such as `store.flush`, has another value.

    Only the code that is handed the view sees that value: other threads don't, nor do the
    object's own methods.
    """
    name, _, rest = path.partition(".")
    old = getattr(subject, name)
    return _View(subject, name, altered(old, rest, value) if rest else value)


def with_altered(path: str, value: Any) -> Callable[..., Any]:
    """Return a replacement that calls the original with an altered `self`, or first argument."""
    return lambda original, first, *rest, **options: original(
        altered(first, path, value), *rest, **options
    )


class _View:
    def __init__(self, subject: Any, name: str, value: Any) -> None:
        vars(self).update({"_subject": subject, name: value})

    def __getattr__(self, name: str) -> Any:
        return getattr(self._subject, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._subject, name, value)


@contextmanager
def _redirected(function: FunctionType, replacement: Callable[..., Any]) -> Iterator[None]:
    """Change the function object itself, which reaches every module that has imported it."""
    code, keywords = function.__code__, function.__kwdefaults__
    original = FunctionType(code, function.__globals__, argdefs=function.__defaults__)
    original.__kwdefaults__ = keywords
    function.__code__ = _forward.__code__
    function.__kwdefaults__ = {"_to": partial(replacement, original)}
    try:
        yield
    finally:
        function.__code__, function.__kwdefaults__ = code, keywords


def _forward(*arguments: Any, _to: Callable[..., Any], **options: Any) -> Any:
    return _to(*arguments, **options)


@contextmanager
def _rebound(module: ModuleType, name: str, new: Any) -> Iterator[None]:
    """Rebind a name. Afterwards, restore it also in modules that have imported it meanwhile."""
    old, others = getattr(module, name), _holders(name, new)
    setattr(module, name, new)
    try:
        yield
    finally:
        for each in _holders(name, new) - others:
            setattr(each, name, old)


def _holders(name: str, value: Any) -> set[ModuleType]:
    ours = (each for path, each in sys.modules.items() if path.startswith(("buquet", "tests")))
    return {each for each in ours if name in vars(each) and vars(each)[name] is value}
