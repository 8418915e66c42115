"""Gives Python 3.14 as much of 3.15's builtins and lazy imports as buquet uses."""

import builtins
import sys
import types
import typing
from collections.abc import Iterator, Mapping
from importlib import import_module
from importlib.util import resolve_name
from typing import Any, Self

import typing_extensions


class LazyImport:
    """Stands in a module's globals for a name, until the name is first read."""

    def __init__(
        self,
        namespace: dict[str, Any],
        name: str,
        module: str,
        attribute: str | None,
        is_top_level: bool,
    ) -> None:
        self._namespace = namespace
        self._name = name
        self._module = module
        self._attribute = attribute
        self._is_top_level = is_top_level

    def resolve(self) -> object:
        value = self._import()
        if self._namespace.get(self._name) is self:
            self._namespace[self._name] = value
        return value

    def _import(self) -> object:
        module = import_module(self._module)
        if self._attribute is None:
            return sys.modules[self._name] if self._is_top_level else module
        # A package that imports its own submodule would otherwise find this placeholder again.
        if vars(module).get(self._attribute) is not self and hasattr(module, self._attribute):
            return getattr(module, self._attribute)
        return import_module(f"{self._module}.{self._attribute}")


class ModuleWithLazyImports(types.ModuleType):
    def __getattribute__(self, name: str) -> object:
        return resolved(super().__getattribute__(name))


def resolved(value: object) -> object:
    return value.resolve() if type(value) is LazyImport else value


def defer(
    namespace: dict[str, Any],
    name: str,
    module: str,
    attribute: str | None = None,
    is_top_level: bool = False,
) -> None:
    """Do what a `lazy` statement does for one name."""
    module = resolve_name(module, namespace.get("__package__"))
    namespace[name] = LazyImport(namespace, name, module, attribute, is_top_level)
    sys.lazy_modules.add(module)
    if attribute:
        sys.lazy_modules.add(f"{module}.{attribute}")
    importer = sys.modules.get(namespace["__name__"])
    if type(importer) is types.ModuleType:
        importer.__class__ = ModuleWithLazyImports


class frozendict[K, V](Mapping[K, V]):  # noqa: A001, N801
    __module__ = "builtins"

    def __init__(self, items: Any = (), /, **more: V) -> None:
        self._items = dict(items, **more)

    def __getitem__(self, key: K) -> V:
        return self._items[key]

    def __iter__(self) -> Iterator[K]:
        return iter(self._items)

    def __len__(self) -> int:
        return len(self._items)

    def __hash__(self) -> int:
        return hash(frozenset(self._items.items()))

    def __or__(self, other: Mapping[K, V]) -> Self:
        return type(self)({**self, **other})

    def __ror__(self, other: dict[K, V]) -> dict[K, V]:
        return {**other, **self}

    def __repr__(self) -> str:
        return f"frozendict({self._items or ''})"


builtins.frozendict = frozendict
builtins.sentinel = typing_extensions.sentinel
typing.NoExtraItems = typing_extensions.NoExtraItems
sys.lazy_modules = set()
types.LazyImportType = LazyImport
