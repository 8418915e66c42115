"""Derives a task type from a function's module and name, if none was declared.

A file's module name depends on how its process was started: `shop/jobs.py` is `jobs` as a script,
and `shop.jobs` when imported. A producer submits under the name that the module has in its process,
since unique keys, schedules and pauses refer to that type. A worker accepts the other names too.
"""

import os
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from importlib.machinery import PathFinder
from itertools import takewhile
from pathlib import Path
from typing import Any

from buquet.core.keys import check_task_type
from buquet.errors import InvalidOptions

_MAIN_MODULES = ("__main__", "__mp_main__")  # the second in a child of multiprocessing


def default_task_type(function: Callable[..., Any]) -> str:
    """Return a function's default task type: its module and qualified name."""
    module = function.__module__
    if module in _MAIN_MODULES:
        main = sys.modules[module]
        spec = getattr(main, "__spec__", None)
        module = spec.name if spec else Path(getattr(main, "__file__", module)).stem
    return f"{module}.{_qualified_name(function)}"


def types_by_other_module_names(function: Callable[..., Any], task_type: str) -> set[str]:
    """Return the other task types that a function would get if its module were named otherwise.

    For example, `shop/jobs.py` is `jobs` as a script, and `shop.jobs` when imported.
    """
    module = getattr(function, "__module__", "")
    file = getattr(sys.modules.get(module), "__file__", None)
    if not file or task_type != default_task_type(function):
        return set()
    found = set()
    with suppress(OSError):  # the source may be in an archive
        for name in _module_names(Path(file).absolute(), is_script=module in _MAIN_MODULES):
            with suppress(InvalidOptions):
                found.add(check_task_type(f"{name}.{_qualified_name(function)}"))
    return found - {task_type}


def _qualified_name(function: Callable[..., Any]) -> str:
    return getattr(function, "__qualname__", type(function).__qualname__).replace("<locals>.", "")


@cache
def _module_names(file: Path, *, is_script: bool) -> frozenset[str]:
    packages = list(takewhile(lambda folder: (folder / "__init__.py").exists(), file.parents))
    roots = [packages[-1].parent] if packages else []
    if is_script:  # a namespace package has no __init__.py
        roots += [Path(each).absolute() for each in (os.curdir, *sys.path)]
    if _is_loaded_without_package(file):
        roots.append(file.parent)
    paths = (file.with_suffix("").relative_to(root) for root in roots if root in file.parents)
    return frozenset(".".join(path.parts).removesuffix(".__init__") for path in paths)


def _is_loaded_without_package(file: Path) -> bool:
    """Return whether a file is a script, or a sibling file imports it without its package.

    Only then does a worker accept a short task type such as `tasks.send` for the file's functions.
    Otherwise so common a name probably belongs to another application.
    """
    other = PathFinder.find_spec(file.stem)
    if other and other.origin and Path(other.origin) != file:
        return False
    imports = re.compile(rb"^[ \t]*(from|import) %b\b" % re.escape(os.fsencode(file.stem)), re.M)
    return b"__main__" in file.read_bytes() or any(
        imports.search(each.read_bytes()) for each in file.parent.glob("*.py")
    )
