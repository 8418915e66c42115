"""Tells code that was removed from code that this process merely hasn't imported."""

import inspect
import sys
from collections.abc import Mapping
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path
from typing import Any


def importing_module() -> str:
    """Return the name of the module whose import has led to this call; empty if there is none."""
    frame = inspect.currentframe()
    while frame and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    return module_name(frame.f_globals) if frame else ""


def creator_globals() -> dict[str, Any]:
    """Return the globals of the code that is creating an object. Call this in its `__init__`."""
    frame = inspect.currentframe()
    frame = frame and frame.f_back
    while frame and frame.f_code.co_name == "__init__":
        frame = frame.f_back
    return frame.f_globals if frame else {}


def module_name(namespace: Mapping[str, Any]) -> str:
    """Return the name under which a module can be imported, even if it runs as `__main__`."""
    spec = namespace.get("__spec__")
    return spec.name if spec else Path(namespace.get("__file__") or "").stem


def is_left_out(module: str) -> bool:
    """Return whether a module exists, but this process hasn't imported it. Nothing is imported."""
    main = getattr(sys.modules.get("__main__"), "__dict__", {})
    if not module or module in sys.modules or module == module_name(main):
        return False
    parent = sys.modules.get(module.rpartition(".")[0])
    if parent and not hasattr(parent, "__path__"):  # only a package has modules
        return False
    name, *parts = module.split(".")
    try:
        spec = find_spec(name)
    except ImportError, ValueError:  # it can't be told
        return True
    for part in parts:
        # `find_spec` would import the packages on the way.
        folders = spec.submodule_search_locations if spec else None
        spec = PathFinder.find_spec(part, list(folders)) if folders else None
    return spec is not None
