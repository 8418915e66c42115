"""Remembers the classes with a field whose type can't be resolved, which then counts as `Any`.

Usually, only a type checker imports that type. But the class's module may also define it further
down, so all that was concluded from such a class is forgotten when its module gains names.
"""

import sys
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Any

_caches: list[Any] = []
_error_by_class: dict[type, NameError] = {}
_name_count_by_module: dict[str, int] = {}
_generation = [0]


def cache_until_resolved[R](function: Callable[[Any], R]) -> Callable[[Any], R]:
    """Cache a function of an annotation, whose result depends on the fields of classes."""
    cached = lru_cache(maxsize=1024)(function)
    _caches.append(cached)
    return cached


def watch(cls: type, error: NameError) -> None:
    """Note that a field of a class, or of one of its bases, can't be resolved."""
    _error_by_class[cls] = error
    for base in cls.__mro__[:-1]:
        _name_count_by_module.setdefault(base.__module__, _name_count(base.__module__))


def error_in(classes: Iterable[Any]) -> NameError | None:
    """Return why a field of one of the classes can't be resolved; None if all can."""
    return next(filter(None, map(_error_by_class.get, classes)), None)


def generation() -> int:
    """Return a number that changes when such fields may resolve, and clear the caches then."""
    if _name_count_by_module and _has_any_module_grown():
        _name_count_by_module.clear()
        _error_by_class.clear()
        for cached in _caches:
            cached.cache_clear()
        _generation[0] += 1
    return _generation[0]


def _has_any_module_grown() -> bool:
    return any(_name_count(name) != count for name, count in _name_count_by_module.copy().items())


def _name_count(module: str) -> int:
    return len(getattr(sys.modules.get(module), "__dict__", ()))
