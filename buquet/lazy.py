"""Lets a package import each of its exports on first use.

A package lists its exports three times: under `TYPE_CHECKING` for type checkers and bundlers, in
`__all__`, and for `exports`. A test keeps the three in step.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from importlib.util import find_spec


def exports(
    package: str, modules: Mapping[str, Sequence[str]]
) -> tuple[Callable[[str], object], Callable[[], list[str]]]:
    """Return `__getattr__` and `__dir__` for a package.

    Args:
        package: the name of the package.
        modules: the exported names, by the module within the package that defines them.
    """
    namespace = vars(sys.modules[package])
    homes = {name: f"{package}.{module}" for module, names in modules.items() for name in names}

    def load(name: str) -> object:
        if name in homes:
            return namespace.setdefault(name, getattr(import_module(homes[name]), name))
        if name.isidentifier() and name[0] != "_" and find_spec(f"{package}.{name}"):
            module = import_module(f"{package}.{name}")
            if hasattr(module, "__path__"):  # for `buquet.core.model` after `import buquet`
                vars(module).setdefault("__getattr__", exports(module.__name__, {})[0])
            return module
        raise AttributeError(
            f"module {package!r} has no attribute {name!r}", name=name, obj=sys.modules[package]
        )

    return load, lambda: sorted({*namespace, *homes})
